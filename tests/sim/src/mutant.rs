//! Disables safety rules one at a time to verify that the checks detect it.

use leaseward_raft::rules::{Rule, break_rule};
use leaseward_state::rules::SafetyRule;

/// A rule that is switched off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// One of the rules of leases, reads, retries, deposed leaders, changes of voters, old disks and upgrades, in the
    /// code that ships.
    Lease(Rule),
    /// A rule of the agent, the write path, timers, services, placement, groups, access tokens, keys or restores, in the
    /// code that ships.
    Capability(SafetyRule),
    /// R7: what a lease guards refuses a smaller token. In the model of a receiver.
    Receiver,
    /// R7, where the cluster itself is what a lease guards: a write counts only under the current token.
    Tokens,
    /// The fence: the timer is armed before the server is started. In the model of a supervisor.
    Arm,
    /// The fence: no other machine gets the server before the grace period is over. The leader's clock runs fast.
    Grace,
    /// The fence: an instance is reported dead only once it is, and its resources are gone. In the model of a supervisor.
    Certificate,
    /// The fence: an instance's timer keeps running while its machine is suspended. In the model of a kernel.
    Timer,
    /// The fence: an address that is not refreshed expires by itself. In the model of a kernel.
    Address,
    /// The fence: a watchdog is petted while nothing is overdue. In the model of a supervisor.
    Watchdog,
    /// A version is durable before it is live. In the model of a member's disk.
    Tree,
    /// Members advance to the newest version. In the model of a member, which receives each set only once.
    Newest,
    /// What is acknowledged is durable. In the model of a disk: its syncs do nothing.
    Sync,
    /// Nothing panics. A task of an agent does, and is never awaited.
    Panic,
    /// Clocks meet the assumptions about them. They do not, and the checker is strict.
    Clocks,
    /// Faults stay within the tolerated bounds. One lasts longer.
    Bounds,
}

/// All mutants, with their names for `--break`.
pub const ALL: &[(&str, Mutant)] = &[
    ("R1", Mutant::Lease(Rule::R1)),
    ("R1-margin", Mutant::Lease(Rule::R1Margin)),
    ("R1-clock", Mutant::Lease(Rule::R1Clock)),
    ("R2", Mutant::Lease(Rule::R2)),
    ("R2-applied", Mutant::Lease(Rule::R2Applied)),
    ("R3", Mutant::Lease(Rule::R3)),
    ("R4", Mutant::Lease(Rule::R4)),
    ("R4-word", Mutant::Lease(Rule::R4Word)),
    ("R4-names", Mutant::Lease(Rule::R4Names)),
    ("R4-own", Mutant::Lease(Rule::R4Own)),
    ("R4-listen", Mutant::Lease(Rule::R4Listen)),
    ("R5", Mutant::Lease(Rule::R5)),
    ("R6", Mutant::Lease(Rule::R6)),
    ("R7", Mutant::Receiver),
    ("R7-writes", Mutant::Tokens),
    ("fence-arm", Mutant::Arm),
    ("fence-sending", Mutant::Capability(SafetyRule::ExtendAcknowledged)),
    ("fence-grace", Mutant::Grace),
    ("fence-grant", Mutant::Capability(SafetyRule::StartGrant)),
    ("fence-retire", Mutant::Capability(SafetyRule::RetireFirst)),
    ("fence-held", Mutant::Capability(SafetyRule::ExtendHeld)),
    ("fence-certificate", Mutant::Certificate),
    ("fence-sweep", Mutant::Capability(SafetyRule::SweepComplete)),
    ("fence-watchdog", Mutant::Watchdog),
    ("order-repeat", Mutant::Capability(SafetyRule::OrderRepeat)),
    ("stop-in-time", Mutant::Capability(SafetyRule::StopInTime)),
    ("fence-timer", Mutant::Timer),
    ("fence-address", Mutant::Address),
    ("read", Mutant::Lease(Rule::Read)),
    ("view", Mutant::Lease(Rule::View)),
    ("recall", Mutant::Lease(Rule::Recall)),
    ("stored", Mutant::Lease(Rule::Stored)),
    ("cluster-time", Mutant::Lease(Rule::ClusterTime)),
    ("unconfirmed", Mutant::Lease(Rule::Unconfirmed)),
    ("successor", Mutant::Lease(Rule::Successor)),
    ("held-back", Mutant::Lease(Rule::HeldBack)),
    ("upgrade", Mutant::Lease(Rule::Upgrade)),
    ("checksum", Mutant::Lease(Rule::Checksum)),
    ("committed", Mutant::Lease(Rule::Committed)),
    ("digest", Mutant::Lease(Rule::Digest)),
    ("resume", Mutant::Capability(SafetyRule::Resume)),
    ("timer-fence", Mutant::Capability(SafetyRule::TimerFence)),
    ("timer-retry", Mutant::Capability(SafetyRule::TimerRetry)),
    ("timer-retry-limit", Mutant::Capability(SafetyRule::TimerRetryLimit)),
    ("timer-change", Mutant::Capability(SafetyRule::TimerChange)),
    ("service-deactivate", Mutant::Capability(SafetyRule::ServiceDeactivate)),
    ("service-fence", Mutant::Capability(SafetyRule::ServiceFence)),
    ("round-highest", Mutant::Capability(SafetyRule::PromoteHighest)),
    ("round-awaits", Mutant::Capability(SafetyRule::RoundAwaits)),
    ("round-fence", Mutant::Capability(SafetyRule::RoundAfterFence)),
    ("round-restart", Mutant::Capability(SafetyRule::RestartVoids)),
    ("round-floor", Mutant::Capability(SafetyRule::PositionFloor)),
    ("round-bound", Mutant::Capability(SafetyRule::ExcuseBound)),
    ("round-descendant", Mutant::Capability(SafetyRule::Descendant)),
    ("round-lag", Mutant::Capability(SafetyRule::LagLimit)),
    ("follow-repair", Mutant::Capability(SafetyRule::FollowRepair)),
    ("move-catch-up", Mutant::Capability(SafetyRule::MoveCatchUp)),
    ("companion-start", Mutant::Capability(SafetyRule::CompanionStart)),
    ("companion-stop", Mutant::Capability(SafetyRule::CompanionStop)),
    ("rollout-waits", Mutant::Capability(SafetyRule::RolloutWaits)),
    ("version-trial", Mutant::Capability(SafetyRule::VersionTrial)),
    ("standby-fit", Mutant::Capability(SafetyRule::StandbyFit)),
    ("unit-strays", Mutant::Capability(SafetyRule::UnitStrays)),
    ("mount-strays", Mutant::Capability(SafetyRule::MountStrays)),
    ("leader-probe", Mutant::Capability(SafetyRule::LeaderProbe)),
    ("quorum-loss-once", Mutant::Capability(SafetyRule::QuorumLossOnce)),
    ("ask-peers", Mutant::Capability(SafetyRule::AskPeers)),
    ("readiness", Mutant::Capability(SafetyRule::Readiness)),
    ("anti-affinity", Mutant::Capability(SafetyRule::AntiAffinity)),
    ("group-with", Mutant::Capability(SafetyRule::GroupWith)),
    ("group-start", Mutant::Capability(SafetyRule::GroupStart)),
    ("group-stop", Mutant::Capability(SafetyRule::GroupStop)),
    ("token-revoked", Mutant::Capability(SafetyRule::TokenRevoked)),
    ("token-roles", Mutant::Capability(SafetyRule::TokenRoles)),
    ("token-sessions", Mutant::Capability(SafetyRule::TokenSessions)),
    ("restore-tokens", Mutant::Capability(SafetyRule::RestoreTokens)),
    ("restore-leases", Mutant::Capability(SafetyRule::RestoreLeases)),
    ("restore-servers", Mutant::Capability(SafetyRule::RestoreServers)),
    ("backup-durable", Mutant::Capability(SafetyRule::BackupDurable)),
    ("stand-down", Mutant::Capability(SafetyRule::StandDown)),
    ("rehearsal-apart", Mutant::Capability(SafetyRule::RehearsalApart)),
    ("key-compare", Mutant::Capability(SafetyRule::KeyCompare)),
    ("key-lease-end", Mutant::Capability(SafetyRule::KeyLeaseEnd)),
    ("key-outage", Mutant::Capability(SafetyRule::KeyOutage)),
    ("key-compacted", Mutant::Capability(SafetyRule::KeyCompacted)),
    ("key-restore-leases", Mutant::Capability(SafetyRule::KeyRestoreLeases)),
    ("key-restore-revision", Mutant::Capability(SafetyRule::KeyRestoreRevision)),
    ("notify-retry", Mutant::Capability(SafetyRule::NotifyRetry)),
    ("problem-once", Mutant::Capability(SafetyRule::ProblemOnce)),
    ("leader-sync", Mutant::Capability(SafetyRule::LeaderSync)),
    ("stalled-pre-vote", Mutant::Capability(SafetyRule::StalledPreVote)),
    ("stalled-silence", Mutant::Capability(SafetyRule::StalledSilence)),
    ("stuck-silence", Mutant::Capability(SafetyRule::StuckSilence)),
    ("stuck-campaign", Mutant::Capability(SafetyRule::StuckCampaign)),
    ("slow-leader", Mutant::Capability(SafetyRule::SlowLeader)),
    ("other-host", Mutant::Capability(SafetyRule::OtherHost)),
    ("ttl-wait", Mutant::Capability(SafetyRule::TtlWait)),
    ("fence-return", Mutant::Capability(SafetyRule::FenceReturn)),
    ("fence-run", Mutant::Capability(SafetyRule::FenceRun)),
    ("proof-only", Mutant::Capability(SafetyRule::ProofOnly)),
    ("connected-agent", Mutant::Capability(SafetyRule::ConnectedAgent)),
    ("reset", Mutant::Capability(SafetyRule::Reset)),
    ("reset-hand-over", Mutant::Capability(SafetyRule::ResetHandOver)),
    ("reset-quorum", Mutant::Capability(SafetyRule::ResetQuorum)),
    ("disk-users", Mutant::Capability(SafetyRule::DiskUsers)),
    ("disk-repair", Mutant::Capability(SafetyRule::DiskRepair)),
    ("held-volume", Mutant::Capability(SafetyRule::HeldVolume)),
    ("retry", Mutant::Capability(SafetyRule::Retry)),
    ("held-mount", Mutant::Capability(SafetyRule::HeldMount)),
    ("waiting-reservation", Mutant::Capability(SafetyRule::WaitingReservation)),
    ("make-room", Mutant::Capability(SafetyRule::MakeRoom)),
    ("voter-behind", Mutant::Capability(SafetyRule::VoterBehind)),
    ("bulk-yields", Mutant::Capability(SafetyRule::BulkYields)),
    ("distant-node", Mutant::Capability(SafetyRule::DistantNode)),
    ("vote-defers", Mutant::Capability(SafetyRule::VoteDefers)),
    ("quick-search", Mutant::Capability(SafetyRule::QuickSearch)),
    ("vote-handover", Mutant::Capability(SafetyRule::VoteHandover)),
    ("handover-check", Mutant::Capability(SafetyRule::HandoverCheck)),
    ("spread-votes", Mutant::Capability(SafetyRule::SpreadVotes)),
    ("witness-handover", Mutant::Capability(SafetyRule::WitnessHandover)),
    ("voter-links", Mutant::Capability(SafetyRule::VoterLinks)),
    ("preference", Mutant::Capability(SafetyRule::Preference)),
    ("sync", Mutant::Sync),
    ("sync-tree", Mutant::Tree),
    ("sync-newest", Mutant::Newest),
    ("panic", Mutant::Panic),
    ("clocks", Mutant::Clocks),
    ("bounds", Mutant::Bounds),
];

impl Mutant {
    /// Returns the mutant of this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        ALL.iter().find(|(known, _)| *known == name).map(|(_, mutant)| *mutant)
    }

    /// Returns its name.
    #[must_use]
    pub fn name(self) -> &'static str {
        ALL.iter().find(|(_, mutant)| *mutant == self).map_or("", |(name, _)| name)
    }

    /// Switches the rule off in the code that ships, if it is implemented there.
    pub fn begin(mutant: Option<Self>) {
        break_rule(match mutant {
            Some(Self::Lease(rule)) => Some(rule),
            _ => None,
        });
        SafetyRule::disable(match mutant {
            Some(Self::Capability(rule)) => Some(rule),
            Some(Self::Tokens) => Some(SafetyRule::FencedWrite),
            _ => None,
        });
    }
}
