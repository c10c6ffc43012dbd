//! Compares the figures of two binaries, from benchmark runs that alternated between them.

use std::collections::BTreeMap;

use serde_json::Value;

/// Returns a table with each figure that differs: the median of either side, and the median and the range of the ratios
/// within a pair of runs.
pub(super) fn table(commit: &str, earlier: &[Value], current: &[Value]) -> Vec<String> {
    let (earlier, current) = (figures(earlier), figures(current));
    let mut rows = vec![format!("{:<64} {commit:>12} {:>12}  ratio (range)", "figure", "current")];
    for (name, now) in &current {
        let Some(before) = earlier.get(name).filter(|before| *before != now) else { continue };
        let ratios = sorted(now.iter().zip(before).map(|(now, before)| now / before).filter(|ratio| ratio.is_finite()));
        let ratio = match (ratios.first(), ratios.last()) {
            (Some(low), Some(high)) => format!("  {:.2} ({low:.2} to {high:.2})", median(&ratios)),
            _ => String::new(),
        };
        rows.push(format!("{name:<64} {:>12.2} {:>12.2}{ratio}", median(before), median(now)));
    }
    rows
}

/// Returns the numbers of all runs, by their benchmark and their path in its line.
fn figures(lines: &[Value]) -> BTreeMap<String, Vec<f64>> {
    let mut figures = BTreeMap::<_, Vec<_>>::new();
    for line in lines {
        let mut pending = vec![(line["bench"].as_str().unwrap_or_default().to_owned(), line)];
        while let Some((path, value)) = pending.pop() {
            match value {
                Value::Object(fields) => pending.extend(fields.iter().map(|(key, it)| (format!("{path}.{key}"), it))),
                Value::Number(number) => figures.entry(path).or_default().extend(number.as_f64()),
                _ => {}
            }
        }
    }
    figures
}

fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    values
}

fn median(values: &[f64]) -> f64 {
    let values = sorted(values.iter().copied());
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ratios_are_those_within_a_pair() {
        let runs = |figures: [(u32, u32); 3]| {
            figures.map(|(p50, lost)| json!({ "bench": "b", "count": 5, "lost": lost, "delay": { "p50": p50 } }))
        };
        let rows = table("abc", &runs([(10, 0), (40, 0), (20, 0)]), &runs([(5, 1), (10, 3), (40, 2)]));
        let rows: Vec<_> = rows.iter().map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let expected = ["b.delay.p50 20.00 10.00 0.50 (0.25 to 2.00)", "b.lost 0.00 2.00"];
        assert_eq!(rows[1..], expected);
    }
}
