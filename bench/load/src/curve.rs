//! Latency as a function of the load: one comparison for each rate, so that all servers get
//! the same offered rates.

use std::{collections::BTreeSet, fs};

use anyhow::{Context, Result};

use crate::{
    Comparison, ComparisonOptions, ComparisonPlan, compare,
    numbers::{format_count, format_micros},
    report::{RowResult, curve_picture, table::RATE_SHARE_MIN},
};

/// The comparisons, by ascending rate. Each has the same rows and servers.
pub struct Curve(pub(crate) Vec<Comparison>);

impl Curve {
    /// Measures at each of `options.rates`, and writes the picture if the options ask for it.
    pub async fn measure(options: &ComparisonOptions, plan: ComparisonPlan) -> Result<Self> {
        let rates = BTreeSet::from_iter(&options.rates);
        let time_max = plan.time_max.and_then(|time| time.checked_div(rates.len() as u32));
        let plan = ComparisonPlan { default_rows: &["action_hit_10"], time_max, ..plan };
        let mut curve = Self(Vec::new());
        for &rate in rates {
            // With one seed, writes would repeat the blobs of the previous rate.
            let seed = options.seed.map(|seed| seed.wrapping_add(rate.into()));
            let options =
                ComparisonOptions { rate: Some(rate), seed, svg: None, ..options.clone() };
            curve.0.push(compare(&options, plan.clone()).await?);
        }
        if let Some(path) = &options.svg {
            let picture = curve_picture::draw(&curve.0);
            fs::write(path, picture).with_context(|| format!("writing {}", path.display()))?;
        }
        Ok(curve)
    }

    /// Markdown, with a line for each row and server.
    pub fn table(&self) -> String {
        let warnings = BTreeSet::from_iter(self.0.iter().flat_map(|one| &one.warnings));
        let mut lines: Vec<String> = warnings.iter().map(|text| format!("> {text}\n")).collect();
        let rates = self.0.iter().map(|one| format!("{}/s", format_count(offered_rate(one))));
        lines.push(format!("| p50 / p99 | server | {} |", Vec::from_iter(rates).join(" | ")));
        lines.push(format!("|---|---|{}", "---:|".repeat(self.0.len())));
        for (at, first) in self.0.iter().take(1).flat_map(|one| &one.results).enumerate() {
            let cells = self.0.iter().map(|one| cell(&one.results[at], offered_rate(one)));
            let cells = Vec::from_iter(cells).join(" | ");
            lines.push(format!("| `{}` | {} | {cells} |", first.row, first.target));
        }
        lines.join("\n") + "\n"
    }

    /// An array of the comparisons.
    pub fn json(&self) -> Result<String> {
        serde_json::to_string_pretty(&self.0).context("writing JSON")
    }

    pub fn is_complete(&self) -> bool {
        self.0.iter().all(Comparison::is_complete)
    }
}

pub(crate) fn offered_rate(comparison: &Comparison) -> f64 {
    comparison.rate.unwrap_or_default().into()
}

fn cell(result: &RowResult, rate: f64) -> String {
    let Some(median) = result.median else {
        let reason = result.failure.as_deref().or(result.not_served.as_deref());
        return reason.unwrap_or("not measured").replace('|', " ");
    };
    let latency = [median.p50_us, median.p99_us].map(format_micros).join(" / ");
    if median.ops_per_s < RATE_SHARE_MIN * rate {
        return format!("{latency}, at only {}/s", format_count(median.ops_per_s));
    }
    latency
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::comparison;

    #[test]
    fn each_server_has_a_point_at_each_rate_and_a_missed_rate_is_marked() {
        let at_rate = |rate| Comparison { rate: Some(rate), ..comparison(&["<a>", "b"]) };
        let curve = Curve([1, 3, 100].map(at_rate).into());
        assert_eq!(curve.table().matches("at only").count(), 2, "{}", curve.table());
        let picture = curve_picture::draw(&curve.0);
        assert_eq!(
            ["<polyline", "<circle", "<a>"].map(|tag| picture.matches(tag).count()),
            [4, 12, 0]
        );
    }
}
