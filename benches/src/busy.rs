//! Detects load from other processes, which makes measurements unreliable.

use std::{fs::read_to_string, time::Duration};

use tokio::time::sleep;

/// Samples CPU usage while this process is idle. Returns a warning if it exceeds `MAX_BUSY_PERCENT`.
pub async fn warning(before: &str) -> Option<String> {
    let begin = Ticks::read()?;
    sleep(SAMPLE_PERIOD).await;
    let percent = Ticks::read()?.busy_since(&begin)?;
    (percent > MAX_BUSY_PERCENT)
        .then(|| format!("{percent:.0} % busy before {before} (load average {})", load_average()))
}

/// CPU time summed over all processors, in clock ticks.
struct Ticks {
    idle: u64,
    all: u64,
}

impl Ticks {
    /// Returns `None` on systems without `/proc/stat`.
    fn read() -> Option<Self> {
        Self::parse(&read_to_string("/proc/stat").ok()?)
    }

    /// Parses `cpu user nice system idle iowait irq softirq steal ..`. The remaining fields are already included in
    /// `user` and `nice`.
    fn parse(stat: &str) -> Option<Self> {
        let ticks = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().take(8);
        let ticks: Vec<u64> = ticks.map(str::parse).collect::<Result<_, _>>().ok()?;
        Some(Self { idle: ticks.get(3)? + ticks.get(4)?, all: ticks.iter().sum() })
    }

    /// Busy percentage since `earlier`, or `None` if no tick has elapsed.
    fn busy_since(&self, earlier: &Self) -> Option<f64> {
        let all = self.all.checked_sub(earlier.all).filter(|&all| all > 0)?;
        let idle = self.idle.saturating_sub(earlier.idle).min(all);
        Some((all - idle) as f64 * 100.0 / all as f64)
    }
}

/// The one-minute load average.
fn load_average() -> String {
    let loads = read_to_string("/proc/loadavg").unwrap_or_default();
    loads.split_whitespace().next().unwrap_or("unknown").to_owned()
}

const SAMPLE_PERIOD: Duration = Duration::from_millis(300);
/// CPU usage up to this percentage is normal for an idle machine.
const MAX_BUSY_PERCENT: f64 = 10.0;

#[cfg(test)]
mod tests {
    use super::Ticks;

    fn busy(before: &str, after: &str) -> Option<f64> {
        Ticks::parse(after)?.busy_since(&Ticks::parse(before)?)
    }

    #[test]
    fn busy_percent_excludes_idle_and_iowait() {
        let (before, after) =
            ("cpu  10 0 5 100 3 0 0 0 9 0\ncpu0 1", "cpu  25 0 10 160 13 0 0 10 9 0\ncpu0 2");
        assert_eq!(busy(before, after), Some(30.0));
    }

    #[test]
    fn busy_percent_is_none_without_elapsed_ticks_or_valid_input() {
        assert_eq!(busy("cpu  1 2 3 4 5", "cpu  1 2 3 4 5"), None);
        assert_eq!(busy("nonsense", "nonsense"), None);
    }
}
