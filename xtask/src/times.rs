//! Summarizes the report of a test run: where its time went, and what it left out.

use std::collections::BTreeMap;
use std::fmt::Write;

/// The number of rows in each table.
const ROWS: usize = 20;

/// One line of `tests/timed`. Times are in seconds.
struct TestRun<'a> {
    wall: f64,
    /// Includes the child processes that the test waited for.
    cpu: f64,
    binary: &'a str,
    test: &'a str,
}

fn test_runs(report: &str) -> impl Iterator<Item = TestRun<'_>> {
    report.lines().filter_map(|line| {
        let ["ran:", wall, user, system, binary, test] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        Some(TestRun {
            wall: wall.parse().ok()?,
            cpu: user.parse::<f64>().ok()? + system.parse::<f64>().ok()?,
            binary,
            test,
        })
    })
}

pub(crate) fn has_run(report: &str, binary: &str) -> bool {
    test_runs(report).any(|test| test.binary == binary)
}

/// Returns the costliest modules, the slowest tests, the totals and the skips.
pub(crate) fn summary(report: &str) -> String {
    let mut tests: Vec<_> = test_runs(report).collect();

    let mut modules: BTreeMap<String, (f64, f64)> = BTreeMap::new();
    for test in &tests {
        let module = test.test.split_once("::").map_or("", |(module, _)| module);
        let (wall, cpu) = modules.entry(format!("{} {module}", test.binary)).or_default();
        (*wall, *cpu) = (*wall + test.wall, *cpu + test.cpu);
    }
    let mut modules = Vec::from_iter(modules);
    modules.sort_by(|(_, (_, a)), (_, (_, b))| b.total_cmp(a));
    let mut text = format!("{:>8} {:>8}  costliest modules\n", "wall s", "CPU s");
    for (module, (wall, cpu)) in modules.iter().take(ROWS) {
        writeln!(text, "{wall:8.1} {cpu:8.1}  {module}").ok();
    }

    tests.sort_by(|a, b| b.wall.total_cmp(&a.wall));
    writeln!(text, "{:>8} {:>8}  slowest tests", "wall s", "CPU s").ok();
    for TestRun { wall, cpu, binary, test } in tests.iter().take(ROWS) {
        writeln!(text, "{wall:8.1} {cpu:8.1}  {binary} {test}").ok();
    }
    let (wall, cpu) = tests.iter().fold((0.0, 0.0), |(wall, cpu), test| (wall + test.wall, cpu + test.cpu));
    writeln!(text, "{wall:8.1} {cpu:8.1}  sum of all {}", tests.len()).ok();

    for skip in report.lines().filter(|line| line.starts_with("left out: ")) {
        writeln!(text, "{skip}").ok();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPORT: &str = "ran: 1.5 4.0 0.1 a::it lease::quick\nleft out: slow: needs root\n\
                          ran: 30.0 4.0 1.0 b slow\nran: 2.0 1.0 0.0 a::it lease::timed::other\n";

    #[test]
    fn summary_sums_modules_by_cpu_time_and_ends_with_the_skips() {
        let summary = summary(REPORT);
        let lines: Vec<_> = summary.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let expected = [
            "wall s CPU s costliest modules",
            "3.5 5.1 a::it lease",
            "30.0 5.0 b",
            "wall s CPU s slowest tests",
            "30.0 5.0 b slow",
            "2.0 1.0 a::it lease::timed::other",
            "1.5 4.1 a::it lease::quick",
            "33.5 10.1 sum of all 3",
            "left out: slow: needs root",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn library_has_not_run_because_its_integration_test_has() {
        assert_eq!(["a", "a::it", "b"].map(|binary| has_run(REPORT, binary)), [false, true, true]);
    }
}
