//! CPU time and allocations per acquire-and-release cycle.

use std::time::Duration;

use crate::{
    Outcome,
    alloc::Allocations,
    measure::{cpu_time, median},
    testbed::Group,
};

/// Per-cycle costs of one contender.
#[derive(Clone, Debug, Default)]
pub struct Cost {
    /// CPU time of this process in microseconds, one entry per round.
    client: Vec<f64>,
    /// CPU time of all servers together in microseconds, one entry per round.
    servers: Vec<f64>,
    allocations: f64,
    allocated: f64,
}

impl Cost {
    /// Records the allocations counted in a separate, untimed round.
    pub fn record_allocations(&mut self, allocations: &Allocations, cycles: u64) {
        self.allocations = allocations.count() as f64 / cycles as f64;
        self.allocated = allocations.bytes() as f64 / cycles as f64;
    }

    /// Table cells: client CPU time, server CPU time, allocations, bytes allocated.
    pub fn cells(&self) -> [String; 4] {
        let micros = |rounds: &[f64]| format!("{:.1} us", median(rounds.iter().copied()));
        let (allocations, allocated) =
            (format!("{:.1}", self.allocations), format!("{:.0}", self.allocated));
        [micros(&self.client), micros(&self.servers), allocations, allocated]
    }
}

/// Reads the CPU clocks at the beginning and at the end of a round.
pub struct Meter {
    client: Duration,
    servers: Duration,
}

impl Meter {
    pub async fn begin(group: &Group) -> Outcome<Self> {
        let servers = group.cpu_time().await?;
        Ok(Self { client: cpu_time(), servers })
    }

    pub async fn end(self, group: &Group, cycles: u64, cost: &mut Cost) -> Outcome<()> {
        let each = |spent: Duration| spent.as_secs_f64() * 1e6 / cycles as f64;
        cost.client.push(each(cpu_time() - self.client));
        cost.servers.push(each(group.cpu_time().await?.saturating_sub(self.servers)));
        Ok(())
    }
}
