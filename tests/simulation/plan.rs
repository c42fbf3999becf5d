//! The parameters of a schedule, derived from its kind and its seed.

use std::{ops::Range, time::Duration};

use super::{
    dice::SimRng,
    progress::{self, Scenario},
};

/// The name of the semaphore in [`Kind::Slots`].
pub(super) const SEMAPHORE: &str = "s";
/// The name of the election in [`Kind::Elections`].
pub(super) const ELECTION: &str = "e";
/// A range that contains only one day, in milliseconds.
const ONE_DAY_MS: Range<u64> = 86_400_000..86_400_001;
/// The maximum TTL of locks that can expire during a schedule.
const MAX_SHORT_TTL: Duration = Duration::from_millis(1_500);
/// The kinds that also run on clusters. A cluster cannot have a restart quarantine.
const CLUSTER_KINDS: [Kind; 8] = {
    use Kind::{Amnesia, Elections, Joining, Leases, Leftovers, Once, Readers, Slots};
    [Leases, Leftovers, Amnesia, Joining, Readers, Slots, Once, Elections]
};

/// Selects the faults and the workload of a schedule, and therefore the properties that must hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Contention and latency, but no faults.
    Calm,
    /// No faults, and every worker locks the same key in a loop.
    Busy,
    /// Like `Busy`, but with unfenced locks. They have no turns, so the check for bounded waiting must fail.
    BusyWithoutTurns,
    /// Short TTLs, with network, process and server faults. Nodes keep their data.
    Leases,
    /// Like `Leases`, but with TTLs so long that only a release frees a key.
    Leftovers,
    /// Nodes may lose their data when they restart.
    Amnesia,
    /// Like `Amnesia`, but with a restart quarantine: a restarted node does not vote until its grants have expired.
    Restarts,
    /// The nodes' clocks drift by more than the drift allowance.
    Drift,
    /// Like `Leases`, and the nodes' wall clocks, which control key expiry, jump forwards and backwards.
    Jumps,
    /// Like `Leases`, and most locks use the same owner token in all processes, so guards join each other.
    Joining,
    /// Each node is a cluster, whose connection resends commands. The seed selects one of [`CLUSTER_KINDS`] for the rest.
    Cluster,
    /// Like `Leases`, and most requests are readers.
    Readers,
    /// Like `Leases`, and the keys are the slots of a semaphore. Most requests accept any slot.
    Slots,
    /// Like `Leases`, and most requests use `run_once`.
    Once,
    /// Like `Leases`, and the key belongs to an election that every process also observes.
    Elections,
    /// No random faults. The scenario injects only those under which locks must still be granted, kept or removed.
    Progress(Scenario),
}

/// Whether a request is for a shared or for an exclusive lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Reader,
    Writer,
}

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) kind: Kind,
    pub(super) nodes: usize,
    pub(super) processes: usize,
    pub(super) workers: usize,
    pub(super) rounds: u64,
    pub(super) keys: Vec<String>,
    /// How far the processes' wall clocks may differ, in microseconds.
    pub(super) skew: u64,
    /// The upper bound of the one-way network latency, apart from injected delays.
    pub(super) max_latency_ms: u64,
    pub(super) suspends: bool,
    /// Whether callers choose their owner tokens and reuse them.
    pub(super) explicit_owners: bool,
    /// Whether locks have no fencing counters.
    pub(super) unfenced: bool,
    /// How long counters outlive the last use of their key.
    pub(super) retention: Duration,
    /// Whether the fencing counters are ahead of all wall clocks, and differ from node to node.
    pub(super) counters_ahead: bool,
    /// Whether each node is a cluster.
    pub(super) has_clusters: bool,
    /// The TTL of the election's lock.
    pub(super) election_ttl: Duration,
    /// The percentage of requests that are readers.
    reader_percent: u64,
}

impl Kind {
    /// Whether random faults are injected.
    pub(super) const fn has_faults(self) -> bool {
        !matches!(self, Self::Calm | Self::Progress(_)) && !self.is_busy()
    }

    pub(super) const fn is_busy(self) -> bool {
        matches!(self, Self::Busy | Self::BusyWithoutTurns)
    }

    /// Whether mutual exclusion must hold. Data loss without a quarantine and faulty clocks can break it.
    pub(super) const fn guarantees_exclusion(self) -> bool {
        !matches!(self, Self::Amnesia | Self::Drift | Self::Jumps)
    }

    /// Whether the nodes keep their locks and fencing counters.
    pub(super) const fn is_durable(self) -> bool {
        !matches!(self, Self::Amnesia | Self::Restarts)
    }

    /// Whether the nodes' clocks never jump.
    pub(super) const fn has_steady_clocks(self) -> bool {
        !matches!(self, Self::Jumps)
    }

    /// Whether most requests use `run_once`.
    pub(super) const fn uses_run_once(self) -> bool {
        matches!(self, Self::Once)
    }

    /// Whether all processes use the same owner token.
    pub(super) const fn has_common_owner(self) -> bool {
        matches!(self, Self::Joining)
    }

    /// Whether the schedule for `seed` has readers.
    const fn has_readers(self, seed: u64) -> bool {
        match self {
            Self::Readers => true,
            Self::Calm | Self::Busy | Self::Leftovers | Self::Restarts | Self::Amnesia => {
                seed % 3 == 1
            }
            _ => false,
        }
    }

    /// How long a restarted node must not vote.
    pub(super) fn quarantine(self) -> Option<Duration> {
        (self == Self::Restarts).then_some(MAX_SHORT_TTL)
    }
}

impl Plan {
    pub(super) fn new(kind: Kind, seed: u64, rng: &SimRng) -> Self {
        if kind == Kind::Cluster {
            let kind =
                CLUSTER_KINDS[usize::try_from(seed).expect("fits in usize") % CLUSTER_KINDS.len()];
            return Self { has_clusters: true, ..Self::new(kind, seed, rng) };
        }
        let plan = Self::without_readers(kind, rng);
        if let Kind::Progress(scenario) = kind {
            let plan = plan.for_progress(scenario, rng);
            return match scenario {
                Scenario::RaceAtRivalLimit => {
                    plan.for_zones(*rng.pick(&[2, 4, 4, 5, 5, 5, 10, 10, 25]))
                }
                Scenario::RaceInCrowd => plan.for_zones(50),
                Scenario::RaceWithWait => plan.for_zones(5),
                Scenario::RaceWithWaitAndDeadNode => Self { nodes: 3, ..plan.for_zones(2) },
                _ if scenario.checks_waits() => plan.for_waiting(scenario, rng),
                _ => plan,
            };
        }
        if !kind.has_readers(seed) {
            return plan;
        }
        let percentages = if kind == Kind::Readers { [60, 75, 90] } else { [30, 50, 75] };
        // A shared lock is always fenced.
        Self { reader_percent: *rng.pick(&percentages), unfenced: false, ..plan }
    }

    /// Restricts the plan to quorums that tolerate a failure. Most of the latency comes from the distances of the links.
    fn for_progress(self, scenario: Scenario, rng: &SimRng) -> Self {
        Self {
            nodes: *rng.pick(if scenario == Scenario::Recovery { &[1, 3, 5] } else { &[3, 5][..] }),
            processes: 2 + rng.index(4),
            keys: progress::all_keys(),
            skew: *rng.pick(&[0, 5_000]),
            max_latency_ms: *rng.pick(&[1, 2, 3]),
            unfenced: self.unfenced && scenario != Scenario::Cleanup,
            retention: rng.millis(ONE_DAY_MS),
            // A node that loses its data must be able to recover its counter from the clocks.
            counters_ahead: scenario != Scenario::RollingRestart && rng.chance(50),
            ..self
        }
    }

    /// Sets the number of hosts, and removes the random latency, so that the distance alone determines a round trip. The locks are
    /// fenced, because some subjects need that.
    fn for_zones(self, processes: usize) -> Self {
        Self { processes, max_latency_ms: 1, unfenced: false, ..self }
    }

    /// Adds single nodes, and restricts the plan to fenced locks, because unfenced ones have no turns.
    fn for_waiting(self, scenario: Scenario, rng: &SimRng) -> Self {
        let nodes: &[usize] = match scenario {
            // Hundreds of readers on several nodes take long to simulate.
            Scenario::ManyReaders => &[1, 1, 1, 1, 1, 1, 1, 3, 3, 5],
            _ => &[1, 1, 3, 5],
        };
        Self {
            nodes: *rng.pick(nodes),
            processes: *rng.pick(&[2, 3, 4, 4, 4, 4, 5]),
            unfenced: false,
            // Counters that differ add a round to each hand-over.
            counters_ahead: false,
            ..self
        }
    }

    fn without_readers(kind: Kind, rng: &SimRng) -> Self {
        let explicit_owners = rng.chance(40) || kind.has_common_owner();
        let short_retention = kind.is_durable() && kind.has_steady_clocks() && rng.chance(25);
        let retention = rng.millis(if short_retention { 2_000..4_000 } else { ONE_DAY_MS });
        Self {
            kind,
            nodes: *rng.pick(&[1, 3, 3, 3, 4, 5, 5]),
            processes: match *rng.pick(&[2, 2, 3, 4]) {
                4 if kind.has_common_owner() => 3,
                processes => processes,
            },
            workers: *rng.pick(&[1, 1, 2, 3]),
            rounds: rng.range(2..6),
            keys: match kind {
                Kind::Slots => {
                    (0..rng.range(1..5)).map(|slot| format!("{SEMAPHORE}#{slot}")).collect()
                }
                Kind::Elections => vec![ELECTION.into()],
                _ if kind.is_busy() => vec!["k".into()],
                _ => (0..*rng.pick(&[1, 1, 2])).map(|key| format!("k{key}")).collect(),
            },
            skew: match kind {
                // A quarantine only compensates for a skew that is shorter than the quarantine.
                Kind::Restarts => *rng.pick(&[0, 5_000, 300_000]),
                _ if kind.is_busy() => *rng.pick(&[0, 5_000, 100_000]),
                // Likewise, the skew must be shorter than the retention of the counters.
                _ if short_retention => *rng.pick(&[0, 5_000, 400_000]),
                _ => *rng.pick(&[0, 5_000, 10_000_000]),
            },
            max_latency_ms: *rng.pick(if kind.is_busy() { &[2, 2, 4, 8] } else { &[2, 8, 40, 40] }),
            explicit_owners,
            unfenced: match kind {
                Kind::BusyWithoutTurns => true,
                _ => {
                    !explicit_owners
                        && rng.chance(25)
                        && !matches!(kind, Kind::Elections | Kind::Busy)
                }
            },
            retention,
            suspends: kind.has_faults() && rng.chance(25),
            counters_ahead: kind.is_durable() && !short_retention && rng.chance(30),
            election_ttl: match kind {
                Kind::Elections => rng.millis(300..1_500),
                _ => Duration::ZERO,
            },
            has_clusters: false,
            reader_percent: 0,
        }
    }

    pub(super) const fn has_readers(&self) -> bool {
        self.reader_percent > 0
    }

    /// Draws whether a request is a reader or a writer.
    pub(super) fn role(&self, rng: &SimRng) -> Role {
        if self.has_readers() && rng.chance(self.reader_percent) {
            Role::Reader
        } else {
            Role::Writer
        }
    }

    pub(super) fn ttl(&self, rng: &SimRng) -> Duration {
        match self.kind {
            Kind::Leftovers => rng.millis(600_000..900_000),
            Kind::Calm if rng.chance(50) => rng.millis(600_000..900_000),
            Kind::Restarts if rng.chance(50) => MAX_SHORT_TTL,
            _ => rng.millis(60..1_500),
        }
    }

    /// The TTL that a request sets. Some set none if the quarantine makes the default short enough to be renewed in a schedule.
    pub(super) fn request_ttl(&self, rng: &SimRng) -> Option<Duration> {
        (self.kind.quarantine().is_none() || rng.chance(60)).then(|| self.ttl(rng))
    }

    /// How long a done mark is kept. Half of the marks outlast the schedule.
    pub(super) fn done_ttl(rng: &SimRng) -> Duration {
        if rng.chance(50) { rng.millis(600..3_000) } else { Duration::from_secs(3_600) }
    }

    /// The rate of a node's clock.
    pub(super) fn clock_rate(&self, rng: &SimRng) -> f64 {
        // The small drift stays within the default allowance of 1 %. Both are in units of 0.01 %.
        let small_drift = u32::try_from(rng.range(0..101)).expect("fits in u32");
        let large_drift = u32::try_from(rng.range(5_000..20_000)).expect("fits in u32");
        match self.kind {
            Kind::Drift => f64::from(large_drift) / 10_000.0,
            _ if rng.chance(50) => 1.0 + f64::from(small_drift) / 10_000.0,
            _ => 1.0 - f64::from(small_drift) / 10_000.0,
        }
    }
}
