//! Safety rules that the simulation can disable, to show that it detects the violation. The rules of consensus and
//! sessions are in `leaseward-raft-proto`.
//!
//! Invariant: a rule can be disabled only in a test build, and only on the calling thread.

/// A safety rule of a capability.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SafetyRule {
    /// R7: a fenced write is refused unless its token is the current one.
    FencedWrite,
    /// Work under a lease resumes only after a check of the clock.
    Resume,
    /// The lease of an attempt that its worker has not reported stays closed until the worker is fenced.
    TimerFence,
    /// A lost attempt is repeated if its run has a retry left.
    TimerRetry,
    /// A lost or interrupted attempt uses up a retry.
    TimerRetryLimit,
    /// A pause or a new schedule records the overdue runs as skipped, and starts none of them.
    TimerChange,
    /// A claimed activation ends only after `deactivate`.
    ServiceDeactivate,
    /// The activation in a lost host ends only when that host is fenced.
    ServiceFence,
    /// A member of a group starts only when no other member runs elsewhere.
    GroupWith,
    /// A server starts after its prerequisites.
    GroupStart,
    /// A server stops after its dependents.
    GroupStop,
    /// A command is refused if its access token was revoked before the command is applied.
    TokenRevoked,
    /// A command is refused unless the roles of its access token permit it.
    TokenRoles,
    /// The sessions of a revoked access token are not renewed.
    TokenSessions,
    /// Fencing tokens after a restore exceed all earlier ones.
    RestoreTokens,
    /// A restored cluster waits for the lease holders that its backup does not know.
    RestoreLeases,
    /// A restore waits for the server instances that its backup does not know.
    RestoreServers,
    /// Time without a quorum does not count against a key lease.
    KeyOutage,
    /// A scheduled backup counts only once its name is durable.
    BackupDurable,
    /// A node stands down when a peer has been recovered into a later generation.
    StandDown,
    /// A rehearsed restore is a cluster of another lineage.
    RehearsalApart,
    /// The winner of a round reaches every reported position.
    PromoteHighest,
    /// A round waits for the candidates that may have writes.
    RoundAwaits,
    /// Positions are read only after the old primary is deactivated or fenced.
    RoundAfterFence,
    /// A restart voids an instance's position, its grant and its activation.
    RestartVoids,
    /// The winner of a round reaches the position that was recorded for the last primary.
    PositionFloor,
    /// A planned move waits for the old primary's position.
    MoveCatchUp,
    /// A round does without a stopped candidate only if the winner reaches that candidate's bound.
    ExcuseBound,
    /// A companion starts after `activate` has succeeded.
    CompanionStart,
    /// `deactivate` waits until the companions have stopped.
    CompanionStop,
    /// A rolling update waits for one instance before it takes the next.
    RolloutWaits,
    /// A machine that fails a server's standby check does not get the server.
    StandbyFit,
    /// A unit does not start while it runs without the lease on another candidate.
    UnitStrays,
    /// A server does not start beside one that anti-affinity keeps apart from it.
    AntiAffinity,
    /// A transaction on keys runs its first branch only if its conditions hold.
    KeyCompare,
    /// The end of a lease deletes its keys.
    KeyLeaseEnd,
    /// A watch behind the compaction point fails, and skips no change.
    KeyCompacted,
    /// The leases of keys outlast a restore by their TTL.
    KeyRestoreLeases,
    /// The revisions of keys after a restore exceed all earlier ones.
    KeyRestoreRevision,
    /// A notification stays in the backlog after a failed attempt.
    NotifyRetry,
    /// A problem is announced only once until it ends.
    ProblemOnce,
    /// A leader commits, and a node applies, only the entries that its own disk has.
    LeaderSync,
    /// A leader whose disk has stalled sends no heartbeats.
    StalledSilence,
    /// A voter whose disk has stalled grants no pre-vote.
    StalledPreVote,
    /// Another host gets a machine's name only once the machine's servers are fenced.
    OtherHost,
    /// A session's TTL is shortened only after the old one has passed.
    TtlWait,
    /// A leader whose workers are stuck sends no heartbeats.
    StuckSilence,
    /// A node whose workers are stuck does not campaign.
    StuckCampaign,
    /// A leader whose disk is much slower than a quorum of its followers' transfers the leadership.
    SlowLeader,
    /// An instance that became a primary without `activate` does not win a round.
    Descendant,
    /// The winner of a round is within `max_lag` of the last position that the primary reported.
    LagLimit,
    /// A follower that fails its check runs `follow` again.
    FollowRepair,
    /// A server does not start while its disk is mounted without the lease on another candidate.
    MountStrays,
    /// The followers replace a leader that sends heartbeats, but cannot be called.
    LeaderProbe,
    /// A loss of the quorum is announced once.
    QuorumLossOnce,
    /// No new generation starts while a peer has a leader.
    AskPeers,
    /// A node is ready only once it has taken the place of its predecessor.
    Readiness,
    /// A fence hook spares a machine that has come back.
    FenceReturn,
    /// No server is assigned to a machine while a fence hook runs against it.
    FenceRun,
    /// A server without a failure limit is never given up.
    Retry,
    /// A server starts again on a machine that cannot release its mounts.
    HeldMount,
    /// A server that waits for a prerequisite reserves no capacity that the prerequisite needs.
    WaitingReservation,
    /// A server that is down moves others of equal priority.
    MakeRoom,
    /// A voter that has not caught up is no spare.
    VoterBehind,
    /// A voter that another one cannot reach is no spare.
    VoterLinks,
    /// A server moves to a machine on which its preference check passes.
    Preference,
    /// A bulk transfer slows down before it fills a link's queue.
    BulkYields,
    /// A client moves to a distant node that works, although a nearer one that has failed connects sooner.
    DistantNode,
    /// The votes are spread over the zones and a witness.
    SpreadVotes,
    /// A witness hands over the leadership.
    WitnessHandover,
    /// The only voter hands its vote to a standby before it stops.
    VoteHandover,
    /// The only vote is offered to no standby that is down, behind, stopping or drained.
    HandoverCheck,
    /// A node that has granted a vote does not campaign until the candidate has had time to win.
    VoteDefers,
    /// A follower that refuses an append says which entries it has, so that a new leader need not search.
    QuickSearch,
    /// An agent considers its orders again in every pass.
    OrderRepeat,
    /// A server starts only under a renewal that lists its token.
    StartGrant,
    /// A server's deadline counts from the sending of an acknowledged renewal.
    ExtendAcknowledged,
    /// A renewal extends the deadlines of only the instances that it lists.
    ExtendHeld,
    /// A token is retired before its instance is reported gone.
    RetireFirst,
    /// An agent reports the instances of an earlier session as gone only once they are.
    SweepComplete,
    /// An agent that cannot renew stops its servers before the kernel kills them.
    StopInTime,
    /// Two servers do not use one exclusive disk on different machines.
    DiskUsers,
    /// A server does not start while a program has its disk open exclusively on another candidate.
    DiskRepair,
    /// A mount that cannot be released keeps its prerequisites running on that machine.
    HeldVolume,
    /// A disk, an OCF resource and whatever a fence hook guards move only on a proof.
    ProofOnly,
    /// No grace period elapses for a mount or a resource while its machine is connected.
    ConnectedAgent,
    /// The leader resets a connected machine that cannot end a server.
    Reset,
    /// A machine's other work is handed over before its reset.
    ResetHandOver,
    /// No machine is reset at the cost of the quorum.
    ResetQuorum,
    /// A member rejects a config version after which its healthy server fails.
    VersionTrial,
}

#[cfg(feature = "mutants")]
thread_local! {
    static DISABLED: std::cell::Cell<Option<SafetyRule>> = const { std::cell::Cell::new(None) };
}

impl SafetyRule {
    /// Returns whether a test has disabled this rule.
    #[inline]
    #[must_use]
    pub fn is_disabled(self) -> bool {
        #[cfg(feature = "mutants")]
        let disabled = DISABLED.get();
        #[cfg(not(feature = "mutants"))]
        let disabled = None;
        disabled == Some(self)
    }

    /// Disables a rule on this thread, and enables all others.
    #[cfg(feature = "mutants")]
    pub fn disable(rule: Option<Self>) {
        DISABLED.set(rule);
    }
}
