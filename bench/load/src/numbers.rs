//! Medians, and numbers as people read them: three digits and a unit.

/// The median; of an even number of values the mean of the middle two.
pub fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut sorted: Vec<f64> = values.collect();
    sorted.sort_by(f64::total_cmp);
    let upper = sorted.get(sorted.len() / 2)?;
    let lower = sorted.get((sorted.len() - 1) / 2)?;
    Some(f64::midpoint(*lower, *upper))
}

/// Three significant digits, without an exponent.
pub fn three_digits(value: f64) -> String {
    let decimals = match value.abs() {
        large if large >= 100.0 => 0,
        middle if middle >= 10.0 => 1,
        small if small >= 1.0 => 2,
        tiny if tiny >= 0.001 => 3,
        _ => 5,
    };
    format!("{value:.decimals$}")
}

/// A time in the unit that fits, from microseconds.
pub fn format_micros(micros: f64) -> String {
    match micros {
        short if short < 1e3 => format!("{} µs", three_digits(short)),
        middle if middle < 1e6 => format!("{} ms", three_digits(middle / 1e3)),
        long => format!("{} s", three_digits(long / 1e6)),
    }
}

/// A count with three significant digits, and its thousands apart: `14,400`.
pub fn format_count(count: f64) -> String {
    if count < 1e3 {
        return three_digits(count);
    }
    let unit = 10_f64.powi(count.log10().floor() as i32 - 2);
    let digits = format!("{:.0}", (count / unit).round() * unit);
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_median_is_the_middle_of_its_values() {
        let table: [(&[f64], Option<f64>); 5] = [
            (&[], None),
            (&[4.0], Some(4.0)),
            (&[9.0, 1.0], Some(5.0)),
            (&[9.0, 1.0, 2.0], Some(2.0)),
            (&[4.0, 1.0, 3.0, 100.0], Some(3.5)),
        ];
        for (values, expect) in table {
            assert_eq!(median(values.iter().copied()), expect, "{values:?}");
        }
    }

    #[test]
    fn numbers_have_three_digits() {
        let table = [
            (123_456.7, "123457"),
            (99.96, "100.0"),
            (12.34, "12.3"),
            (1.234, "1.23"),
            (0.1234, "0.123"),
            (0.000_12, "0.00012"),
            (0.0, "0.00000"),
        ];
        for (value, expect) in table {
            assert_eq!(three_digits(value), expect);
        }
    }

    #[test]
    fn times_and_counts_have_the_unit_that_fits() {
        for (micros, expect) in
            [(0.5, "0.500 µs"), (69.26, "69.3 µs"), (1_234.0, "1.23 ms"), (2.5e6, "2.50 s")]
        {
            assert_eq!(format_micros(micros), expect);
        }
        for (count, expect) in
            [(0.5, "0.500"), (354.2, "354"), (14_432.0, "14,400"), (999_900.0, "1,000,000")]
        {
            assert_eq!(format_count(count), expect);
        }
    }
}
