//! Limits how many machines reload at once when template inputs change, which no rollout orders.
//!
//! Invariant: a restart, and any reload of a set with `rollout.max_unavailable`, holds a drain slot.

use std::sync::Arc;

use leaseward_machine::Supervisor;
use leaseward_machine::supervisor::Phase;
use leaseward_state::SetName;
use leaseward_state::config::InputReads;
use leaseward_state::config::spec::SetSpec;
use leaseward_sync::member::{DrainSlotFuture, InputSource, Polling};

use super::drain_slots::DrainSlots;
use crate::config::inputs::ClusterInputs;

/// An agent's source of template inputs.
pub(super) struct PacedInputs {
    pub(super) inputs: ClusterInputs,
    pub(super) slots: Arc<DrainSlots>,
    pub(super) supervisor: Supervisor,
}

impl InputSource for PacedInputs {
    fn poll<'a>(&'a self, set: &'a SetName, version: u64, reads: &'a InputReads, seen: Option<u64>) -> Polling<'a> {
        self.inputs.poll(set, version, reads, seen)
    }

    fn acquire_slot<'a>(&'a self, spec: &'a SetSpec) -> DrainSlotFuture<'a> {
        Box::pin(async move {
            let reload = spec.reload.as_ref()?;
            let slot_count = spec.rollout.max_unavailable;
            if !reload.restart && slot_count == 0 {
                return None;
            }
            if let Some(server) = &reload.server
                && let Ok(reports) = self.supervisor.status().await
                && reports.iter().all(|report| report.server != *server || matches!(report.phase, Phase::Over))
            {
                return None;
            }
            self.slots.take(None, slot_count.max(1)).await
        })
    }
}
