//! Floating-point numbers as Go's `strconv` prints them.

/// Formats a number as Go's JSON encoder does.
pub(crate) fn format_json_number(number: f64) -> String {
    format_shortest(number, 21)
}

/// Formats a number with the fewest digits that parse back to the same value. Uses scientific notation if the decimal
/// exponent is below -4 or at least `limit`.
pub(crate) fn format_shortest(number: f64, limit: i32) -> String {
    let scientific = format!("{number:e}");
    let power: i32 = scientific.split_once('e').and_then(|(_, power)| power.parse().ok()).unwrap_or(0);
    if (-4..limit).contains(&power) { number.to_string() } else { to_go_exponent(&scientific) }
}

/// Formats a number with `digits` significant digits, like `%.3g`.
pub(crate) fn format_significant_digits(number: f64, digits: usize) -> String {
    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, power) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let power: i32 = power.parse().unwrap_or(0);
    let trimmed = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    let places = i32::try_from(digits).unwrap_or(i32::MAX) - 1 - power;
    match usize::try_from(places) {
        Ok(places) if power >= -4 => trimmed(&format!("{number:.places$}")),
        _ => to_go_exponent(&format!("{}e{power}", trimmed(mantissa))),
    }
}

/// Converts an exponent to Go's notation: `1e21` becomes `1e+21`.
pub(crate) fn to_go_exponent(text: &str) -> String {
    let Some((mantissa, power)) = text.split_once('e') else { return text.to_owned() };
    let (sign, digits) = power.strip_prefix('-').map_or(('+', power), |digits| ('-', digits));
    format!("{mantissa}e{sign}{digits:0>2}")
}
