//! The table of preflight checks, with the code, severity, consequence and advice of each.
//!
//! The docs of [`Preflight`](super::Preflight) list what triggers each check. Advice is one line, and must be safe to
//! follow on a server that also has other data. If that takes a procedure, the advice names its heading in the manual, and
//! none of its steps.

use crate::preflight::{Finding, Severity};

/// For advice that can lead to other servers: clients with different lists of nodes do not exclude each other.
macro_rules! with_moving_rule {
    ($advice:literal) => {
        concat!(
            $advice,
            ". Before you change the list of servers, the database or the key prefix, stop all clients of the locks for \
             the longest TTL or minimum hold; a run-once job can then run again"
        )
    };
}

pub(super) static SAME_SERVER: Check = Check {
    code: "same-server",
    severity: Severity::Critical,
    consequence: "one server has several votes, so a single failure can stop all locks or let in a second holder",
    advice: with_moving_rule!(
        "list each server once, and use servers that are independent of one another; the Sentinels of one master, or the \
         servers of one cluster, belong in one URL"
    ),
};
pub(super) static NOT_MASTER: Check = Check {
    code: "not-master",
    severity: Severity::Critical,
    consequence: "it refuses writes, or loses them, so it cannot hold locks",
    advice: "use the master's address; with Sentinel, use redis-sentinel://host1:26379,host2:26379/master-name \
             (rediss-sentinel:// for TLS)",
};
pub(super) static ACTIVE_REPLICA: Check = Check {
    code: "not-master",
    severity: Severity::Critical,
    consequence: "each active replica grants the same lock, so a lock can have two holders, even with a quorum",
    advice: with_moving_rule!(
        "move the locks to one server without active replication, or to a quorum of independent masters"
    ),
};
pub(super) static WRITES_REFUSED: Check = Check {
    code: "no-writes",
    severity: Severity::Critical,
    consequence: "locks cannot be acquired or extended there",
    advice: "check the server log for disk, memory or replication errors; on a server used only for locks, set save to \
             \"\" if it has AOF, and min-replicas-to-write to 0 if it needs no replicas",
};
pub(super) static MISSING_COMMAND: Check = Check {
    code: "no-command",
    severity: Severity::Critical,
    consequence: "locks cannot be acquired, extended or released there",
    advice: with_moving_rule!(
        "do not rename or disable EVAL, EVALSHA, GET, SET, PTTL, PEXPIRE or DEL (rename-command), or use another server"
    ),
};
pub(super) static OLD_VERSION: Check = Check {
    code: "old-version",
    severity: Severity::Critical,
    consequence: "scripts can fail there, so locks may not be granted or released",
    advice: "upgrade to Redis 6.2 or later, or to Valkey",
};
pub(super) static UNTESTED_VERSION: Check = Check {
    code: "old-version",
    severity: Severity::Warning,
    consequence: "locks work there, but redlatch is not tested on it, and its ACLs have no channel permissions",
    advice: "upgrade to Redis 6.2 or later, or to Valkey, if you can",
};
pub(super) static ACL_PERMISSIONS: Check = Check {
    code: "rights",
    severity: Severity::Critical,
    consequence: "locks cannot be acquired, extended or released there",
    advice: "",
};
pub(super) static NO_ANSWER: Check = Check {
    code: "no-answer",
    severity: Severity::Critical,
    consequence: "its vote is missing; without a majority no lock can be acquired, extended or released",
    advice: "check that the server runs, that this machine can reach it, and that the username and password are correct",
};
pub(super) static CLUSTER_SERVER: Check = Check {
    code: "cluster-server",
    severity: Severity::Warning,
    consequence: "it refuses locks whose slots belong to other servers",
    advice: "use a cluster URL, as in redis-cluster://host1:7000,host2:7000 (rediss-cluster:// for TLS)",
};
pub(super) static EVICTION: Check = Check {
    code: "eviction",
    severity: Severity::Warning,
    consequence: "at maxmemory, it evicts locks and fencing counters, and a second owner can get a lock",
    advice: with_moving_rule!(
        "if the server is a cache, the locks need another one; otherwise set maxmemory-policy to noeviction (writes \
         then fail at maxmemory)"
    ),
};
pub(super) static PERSISTENCE: Check = Check {
    code: "persistence",
    severity: Severity::Warning,
    consequence: "when it restarts, it loses its locks and fencing counters, and a second owner can get a lock",
    advice: "follow \"Enabling AOF\" in redlatch's docs/aof.md: other ways, such as only editing the config file, \
             can erase all data",
};
pub(super) static AOF_REPLAY: Check = Check {
    code: "aof-replay",
    severity: Severity::Warning,
    consequence: "even a clean restart can lose locks, fencing counters, done marks and other data, and a second owner \
                  can get a lock",
    advice: "before the next restart, follow \"AOF and the default user\" in redlatch's docs/aof.md: other ways \
             can open the server or change its data",
};
pub(super) static REPLICAS: Check = Check {
    code: "replicas",
    severity: Severity::Warning,
    consequence: "after a failover, the new master may lack the most recent locks, and a second owner can get them",
    advice: with_moving_rule!(
        "for correctness, use a quorum of independent masters without failover, and let the resource check fencing tokens"
    ),
};
pub(super) static CLOCK: Check = Check {
    code: "clock",
    severity: Severity::Warning,
    consequence: "when the clock is corrected, locks expire early or late; fencing tokens can decrease if counters are \
                  lost",
    advice: "let NTP slew the clocks of all machines, and start Redis only when its clock is correct: stepping a \
             server's clock can end its locks early",
};
pub(super) static ACL_PUBSUB: Check = Check {
    code: "notice-rights",
    severity: Severity::Warning,
    consequence: "release notices are not published or not received, so waiters wait longer",
    advice: "",
};
pub(super) static ACL_TURNS: Check = Check {
    code: "turn-rights",
    severity: Severity::Advice,
    consequence: "locks work, but waiters do not take turns, so a busy process can starve the others",
    advice: "",
};
pub(super) static TURN_SLOT: Check = Check {
    code: "turn-slot",
    severity: Severity::Advice,
    consequence: "locks work, but waiters do not take turns, so a busy process can starve the others",
    advice: with_moving_rule!(
        "use a database with one shard, or a hashing policy that takes the first {...} of a key as its hash tag"
    ),
};
pub(super) static FSYNC: Check = Check {
    code: "fsync",
    severity: Severity::Advice,
    consequence: "after a power failure, it may have lost its most recent locks, and a second owner can get them",
    advice: "set appendfsync to always, which slows every client's writes",
};
pub(super) static ACL_PING: Check = Check {
    code: "ping-right",
    severity: Severity::Advice,
    consequence: "`ping` reports the node as failed, although locks work",
    advice: "grant +ping with ACL SETUSER on each server and replica",
};
pub(super) static SERVER_UNCHECKED: Check = Check {
    code: "server-unchecked",
    severity: Severity::Unchecked,
    consequence: "problems of this server that make locks unsafe may go unnoticed",
    advice: "grant +info with ACL SETUSER on each server and replica, or check manually",
};
/// Not a warning, because a manager whose slot map predates a failover can report the new master indefinitely.
pub(super) static MASTER_UNCHECKED: Check = Check {
    code: "master-unchecked",
    severity: Severity::Unchecked,
    consequence: "locks in its hash slots may be unavailable, and problems that make them unsafe go unnoticed",
    advice: "check that every master runs, that this machine can reach it, and that no other Redis has its address. It needs \
             the user, the password and +cluster|slots: ACL SETUSER applies to one server only",
};
pub(super) static CLOCK_UNCHECKED: Check = Check {
    code: "clock-unchecked",
    severity: Severity::Unchecked,
    consequence: "a wrong clock may go unnoticed",
    advice: "grant +time with ACL SETUSER on each server and replica, or compare the clocks manually",
};
pub(super) static FSYNC_UNCHECKED: Check = Check {
    code: "fsync-unchecked",
    severity: Severity::Unchecked,
    consequence: "unless appendfsync is always, a power failure can make the server lose locks",
    advice: "check manually, or grant +config|get (which also reveals passwords such as masterauth) with ACL SETUSER \
             on each server and replica",
};
pub(super) static AOF_REPLAY_UNCHECKED: Check = Check {
    code: "aof-replay-unchecked",
    severity: Severity::Unchecked,
    consequence: "if the user default is off or restricted, a restart of this version can lose locks and other data",
    advice: "check manually: see \"AOF and the default user\" in redlatch's docs/aof.md",
};
pub(super) static ACL_UNCHECKED: Check = Check {
    code: "rights-unchecked",
    severity: Severity::Unchecked,
    consequence: "a missing permission goes unnoticed until a command needs it",
    advice: "compare ACL GETUSER with \"ACL permissions\" in redlatch's docs/operations.md",
};
pub(super) static KEYS_UNCHECKED: Check = Check {
    code: "keys-unchecked",
    severity: Severity::Unchecked,
    consequence: "locks on other keys cannot be acquired, and their release notices are not received",
    advice: "check again with the key prefix that the locks already use (a new one gives different locks), or compare \
             the keys in use with the user's patterns",
};

/// The static description of one check.
#[derive(Debug)]
pub(super) struct Check {
    /// The stable identifier that users see, such as `same-server`.
    pub(super) code: &'static str,
    /// The default severity, which a finding can override.
    severity: Severity,
    /// What can go wrong if the problem is not fixed.
    pub(super) consequence: &'static str,
    /// The default advice. Empty if each finding supplies its own.
    advice: &'static str,
}

impl Check {
    /// Creates a finding for a failure of this check, optionally attributed to a node.
    pub(super) fn finding(&'static self, node: Option<&str>, problem: String) -> Finding {
        Finding {
            check: self,
            severity: self.severity,
            node: node.map(str::to_owned),
            problem,
            advice: self.advice.to_owned(),
        }
    }
}

impl Finding {
    pub(super) fn with_severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }

    pub(super) fn with_advice(self, advice: String) -> Self {
        Self { advice, ..self }
    }

    pub(super) fn with_quarantine_advice(mut self) -> Self {
        self.advice.push_str(
            ". Or set a restart quarantine in every process: see \"Restart quarantine\" in redlatch's docs/operations.md",
        );
        self
    }
}
