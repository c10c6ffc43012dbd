//! Services: roles that are active in one running server at a time. They have no library handle, and no leader loop of
//! their own, because the failover planner places them together with their servers.
//!
//! The path of an activation:
//!
//! 1. The HTTP API proposes a command from `leaseward-state/src/service/command.rs`, with a spec from
//!    `leaseward-state/src/service/spec.rs`. `leaseward-state/src/service/apply.rs` stores the service.
//! 2. `server/leader.rs` runs the planner, where `leaseward-failover/src/plan/service.rs` picks a host server.
//!    Applying its command grants the service's lease to the session of that server's machine.
//! 3. `service/agent.rs` sees the lease in a renewal, reads the order and commits a claim.
//! 4. `leaseward-machine/src/supervisor/owner/actions.rs` runs `activate` and the checks inside the server.
//! 5. `service/agent.rs` reports the results. The planner grants the service again only after `deactivate` has
//!    succeeded or the server is fenced.
//!
//! `service/agent/replicas.rs` runs `follow` and `position` in the candidates.

pub(crate) mod agent;
pub(crate) mod hosts;
pub(crate) mod step_down;
