//! Named figures that are measured round after round, and their table.

use std::fmt::Write as _;

use load::numbers::{median, three_digits};

/// The values of each figure, in the order in which they were first added.
#[derive(Default)]
pub(crate) struct Figures(pub Vec<(String, Vec<f64>)>);

impl Figures {
    pub(crate) fn add(&mut self, name: &str, value: f64) {
        match self.0.iter_mut().find(|(known, _)| known == name) {
            Some((_, values)) => values.push(value),
            None => self.0.push((name.to_owned(), vec![value])),
        }
    }

    /// A line for each figure: its median, and its range if it has several values.
    pub(crate) fn table(&self) -> String {
        let mut out = "| figure | median (min–max) |\n|---|---:|\n".to_owned();
        for (name, values) in &self.0 {
            let mut text = median(values.iter().copied()).map_or_else(String::new, three_digits);
            // Writing to a string can't fail.
            if values.len() > 1 {
                let low = values.iter().copied().fold(f64::INFINITY, f64::min);
                let high = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
                let _ = write!(text, " ({}–{})", three_digits(low), three_digits(high));
            }
            let _ = writeln!(out, "| {name} | {text} |");
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_figure_with_several_values_has_a_range() {
        let mut figures = Figures::default();
        for (name, value) in [("often", 3.0), ("once", 7.0), ("often", 1.0), ("often", 2.0)] {
            figures.add(name, value);
        }
        let table = figures.table();
        assert!(table.ends_with("| often | 2.00 (1.00–3.00) |\n| once | 7.00 |\n"), "{table}");
    }
}
