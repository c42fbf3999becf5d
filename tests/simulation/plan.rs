//! What a schedule is made of: its kind, and what follows from kind and seed.

use std::{ops::Range, time::Duration};

use super::dice::SimRng;

/// What the semaphore is called whose slots are the keys.
pub(super) const SEMAPHORE: &str = "s";
/// What the election is called.
pub(super) const ELECTION: &str = "e";
/// In milliseconds.
const ONE_DAY_MS: Range<u64> = 86_400_000..86_400_001;
/// The longest TTL of those that time may end.
const MAX_SHORT_TTL: Duration = Duration::from_millis(1_500);

/// What may happen in a schedule, and so what must hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Contention and slow nodes, but nothing breaks.
    Calm,
    /// Everything breaks but the nodes' memory; TTLs are short.
    Leases,
    /// The same with long TTLs: only releases free a key.
    Leftovers,
    /// Nodes restart without memory.
    Amnesia,
    /// The same, and nodes that have restarted do not vote before all that they had granted has ended.
    Restarts,
    /// The nodes' clocks drift farther than allowed for.
    Drift,
    /// As with short leases, and the nodes' wall clocks, by which keys end, are set forth and back.
    Jumps,
    /// As with short leases, and most locks are those of one owner, whom all the processes share.
    Sharing,
    /// As with short leases, and the keys are the slots of a semaphore: most who come take any of them.
    Slots,
    /// As with short leases, and most work is to run once.
    Once,
    /// As with short leases, and the key is that of an election, which others observe.
    Elections,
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
    /// How slow the network is at most, in general.
    pub(super) max_latency_ms: u64,
    pub(super) suspends: bool,
    /// Whether callers choose owner tokens, and use them again.
    pub(super) explicit_owners: bool,
    /// Whether locks have no fencing counters.
    pub(super) unfenced: bool,
    /// How long counters outlive the last use of their key.
    pub(super) retention: Duration,
    /// Whether the fencing counters are ahead of all wall clocks, and differ from node to node.
    pub(super) counters_ahead: bool,
    /// The TTL of those who campaign.
    pub(super) election_ttl: Duration,
}

impl Kind {
    pub(super) const fn has_faults(self) -> bool {
        !matches!(self, Self::Calm)
    }

    /// Whether no two guards may be valid at once.
    pub(super) const fn guarantees_exclusion(self) -> bool {
        !matches!(self, Self::Amnesia | Self::Drift | Self::Jumps)
    }

    /// Whether the nodes keep their locks and fencing counters.
    pub(super) const fn is_durable(self) -> bool {
        !matches!(self, Self::Amnesia | Self::Restarts)
    }

    /// Whether keys end when their TTL is over.
    pub(super) const fn has_steady_clocks(self) -> bool {
        !matches!(self, Self::Jumps)
    }

    /// Whether most work is to run once.
    pub(super) const fn uses_run_once(self) -> bool {
        matches!(self, Self::Once)
    }

    /// Whether one owner is shared by all processes.
    pub(super) const fn shares_owner(self) -> bool {
        matches!(self, Self::Sharing)
    }

    /// How long a node that has restarted must not vote.
    pub(super) fn quarantine(self) -> Option<Duration> {
        (self == Self::Restarts).then_some(MAX_SHORT_TTL)
    }
}

impl Plan {
    pub(super) fn new(kind: Kind, rng: &SimRng) -> Self {
        let explicit_owners = rng.chance(40) || kind.shares_owner();
        let short_retention = kind.is_durable() && kind.has_steady_clocks() && rng.chance(25);
        let retention = rng.millis(if short_retention { 2_000..4_000 } else { ONE_DAY_MS });
        Self {
            kind,
            nodes: *rng.pick(&[1, 3, 3, 3, 4, 5, 5]),
            processes: match *rng.pick(&[2, 2, 3, 4]) {
                4 if kind.shares_owner() => 3,
                processes => processes,
            },
            workers: *rng.pick(&[1, 1, 2, 3]),
            rounds: rng.range(2..6),
            keys: match kind {
                Kind::Slots => {
                    (0..rng.range(1..5)).map(|slot| format!("{SEMAPHORE}#{slot}")).collect()
                }
                Kind::Elections => vec![ELECTION.into()],
                _ => (0..*rng.pick(&[1, 1, 2])).map(|key| format!("k{key}")).collect(),
            },
            skew: match kind {
                // What a quarantine can make up for: less than its length.
                Kind::Restarts => *rng.pick(&[0, 5_000, 300_000]),
                // What the retention makes up for: less than its length.
                _ if short_retention => *rng.pick(&[0, 5_000, 400_000]),
                _ => *rng.pick(&[0, 5_000, 10_000_000]),
            },
            max_latency_ms: *rng.pick(&[2, 8, 40, 40]),
            explicit_owners,
            unfenced: !explicit_owners && rng.chance(25) && kind != Kind::Elections,
            retention,
            suspends: kind.has_faults() && rng.chance(25),
            counters_ahead: kind.is_durable() && !short_retention && rng.chance(30),
            election_ttl: if kind == Kind::Elections {
                rng.millis(300..1_500)
            } else {
                Duration::ZERO
            },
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

    /// For how long it is remembered that something is done: past the end of the schedule, or not.
    pub(super) fn done_ttl(rng: &SimRng) -> Duration {
        if rng.chance(50) { rng.millis(600..3_000) } else { Duration::from_secs(3_600) }
    }

    /// The rate of a node's clock.
    pub(super) fn clock_rate(&self, rng: &SimRng) -> f64 {
        // Clocks may run so fast that a key ends after its TTL less 1 %; in steps of a ten-thousandth.
        let small_drift = u32::try_from(rng.range(0..101)).expect("small");
        let large_drift = u32::try_from(rng.range(5_000..20_000)).expect("small");
        match self.kind {
            Kind::Drift => f64::from(large_drift) / 10_000.0,
            _ if rng.chance(50) => 1.0 + f64::from(small_drift) / 10_000.0,
            _ => 1.0 - f64::from(small_drift) / 10_000.0,
        }
    }
}
