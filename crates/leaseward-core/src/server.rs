//! Servers: supervised processes that run on one machine at a time. They have no library handle.
//!
//! The path of a start and a failover:
//!
//! 1. The HTTP API proposes a spec from `leaseward-state/src/server/spec.rs`.
//!    `leaseward-state/src/server/apply/define.rs` stores the server.
//! 2. `server/leader.rs` runs `leaseward-failover/src/master.rs`, which proposes the assignment that
//!    `leaseward-failover/src/plan.rs` chose. Applying it grants the server's lease to the machine's session.
//! 3. `server/agent/views.rs` receives the order. `server/agent.rs` waits until a renewal confirms its token.
//! 4. `leaseward-machine/src/supervisor.rs` sets up the resources, and starts the server under
//!    `leaseward-machine/src/shim.rs`. `server/agent/outcomes.rs` reports its status through `agent/reports.rs`.
//! 5. `server/agent/grants.rs` extends the deadline after each renewal. Without renewals, the agent stops the server at
//!    the time that `server/outage.rs` gives, and the kernel kills what remains at the deadline.
//! 6. The leader ends the session. The planner waits for the grace period or a proof of death, such as one from
//!    `server/leader/fence_hook.rs`, and continues at step 2. `server/leader/reset.rs` brings this about for a machine
//!    that stays connected, but cannot end a server.

pub(crate) mod agent;
pub(crate) mod host;
pub(crate) mod leader;
pub mod outage;
