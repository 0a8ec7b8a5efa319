//! Parses and formats byte sizes as in Docker's flags and tables.

const DECIMAL: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
const BINARY: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

/// Parses `512`, `64m`, `1.5 GB` or `2GiB`; every unit is a power of 1024. The result is not negative.
pub fn parse(text: &str) -> Option<i64> {
    let lower = text.trim().to_ascii_lowercase();
    let number = lower.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = lower[number.len()..].trim_end_matches('b').trim_end_matches('i');
    let power = ["", "k", "m", "g", "t", "p"].iter().position(|known| *known == unit)?;
    let size = number.trim_end().parse::<f64>().ok()? * 1024_f64.powi(power as i32);
    (0.0..=i64::MAX as f64).contains(&size).then_some(size as i64)
}

/// Formats a size in decimal units with three significant digits: `4.86MB`.
pub fn format_decimal(bytes: f64) -> String {
    format_with_units(bytes, 1000.0, DECIMAL, 3)
}

/// Formats a size in decimal units with four significant digits: `4.862MB`.
pub fn format_decimal_four_digits(bytes: f64) -> String {
    format_with_units(bytes, 1000.0, DECIMAL, 4)
}

/// Formats a size in binary units with four significant digits: `23.54GiB`.
pub fn format_binary(bytes: f64) -> String {
    format_with_units(bytes, 1024.0, BINARY, 4)
}

fn format_with_units(bytes: f64, base: f64, units: [&str; 7], digits: usize) -> String {
    let mut value = bytes;
    let mut unit = 0;
    while value >= base && unit + 1 < units.len() {
        value /= base;
        unit += 1;
    }
    let whole = format!("{:.0}", value.abs().trunc()).len();
    let text = format!("{value:.*}", digits.saturating_sub(whole));
    let text = if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
    format!("{text}{}", units[unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_binary_however_they_are_spelled() {
        for text in ["1572864", "1536k", "1.5M", "1.5 MB", "1.5MiB", "1.5Mi"] {
            assert_eq!(parse(text), Some(1_572_864), "{text}");
        }
        for bad in ["", "m", "-1", "1x", "1mm", "inf", "9000p"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn significant_digits_are_kept_and_zeros_dropped() {
        assert_eq!([0.0, 100.0, 1e3, 9_760e3, 9_999e3].map(format_decimal), ["0B", "100B", "1kB", "9.76MB", "10MB"]);
        assert_eq!(format_decimal_four_digits(1_984_400.0), "1.984MB");
        assert_eq!(format_binary(1023.0 * 1024.0), "1023KiB");
    }
}
