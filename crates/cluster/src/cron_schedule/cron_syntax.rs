//! Support for the syntax of robfig/cron, which swarm-cronjob uses, and detection of misleading patterns.

use skep_units::duration::parse_ns_with_days;

const SECOND_NS: i64 = 1_000_000_000;

struct CronField {
    name: &'static str,
    /// The field's largest value, which is the implied end of a step expression such as `5/10`.
    last: u32,
    /// Number of distinct values of the field, such as 60 for minutes. A step larger than this never takes effect.
    count: u32,
    /// The suffix for this field's unit in an `@every` duration, or `None` if the unit has no fixed length.
    unit: Option<char>,
}

/// The cron fields, in the order of a pattern with seconds.
const FIELDS: [CronField; 6] = [
    CronField { name: "second", last: 59, count: 60, unit: Some('s') },
    CronField { name: "minute", last: 59, count: 60, unit: Some('m') },
    CronField { name: "hour", last: 23, count: 24, unit: Some('h') },
    CronField { name: "day", last: 31, count: 31, unit: Some('d') },
    CronField { name: "month", last: 12, count: 12, unit: None },
    CronField { name: "weekday", last: 6, count: 7, unit: Some('d') },
];

/// Rewrites the extensions of Go's robfig/cron library into plain cron syntax. These are quotes, `?`, steps from a
/// single value such as `5/10`, and days or weeks in `@every`.
pub(super) fn rewrite_to_plain_cron(pattern: &str) -> String {
    let (prefix, mut words) = split_zone_and_fields(pattern);
    if let Some(span) = duration_after_every_keyword(&words) {
        let whole = parse_ns_with_days(&span).filter(|ns| *ns > 0 && ns % SECOND_NS == 0);
        words = vec!["@every".to_owned(), whole.map_or(span, |ns| format!("{}s", ns / SECOND_NS))];
    } else {
        let fields = cron_fields(&words);
        for (word, field) in words.iter_mut().zip(fields) {
            *word = expand_cron_field_shorthand(word, field);
        }
    }
    prefix.into_iter().chain(words).collect::<Vec<_>>().join(" ")
}

/// Checks that a parseable pattern does what it appears to do.
///
/// # Errors
/// The pattern is misleading. The message tells the user why and what to write instead.
pub(super) fn reject_misleading_pattern(pattern: &str) -> Result<(), String> {
    let (_, words) = split_zone_and_fields(pattern);
    if duration_after_every_keyword(&words)
        .and_then(|span| parse_ns_with_days(&span))
        .is_some_and(|ns| ns % SECOND_NS != 0)
    {
        return Err(format!("{pattern:?} has a fraction of a second: give whole seconds"));
    }
    for (word, CronField { name, count, unit, .. }) in words.iter().zip(cron_fields(&words)) {
        let mut steps = word.split(',').filter_map(|item| item.split_once('/')?.1.parse::<u32>().ok());
        let Some(step) = steps.find(|step| step > count) else { continue };
        let advice = match unit {
            Some(unit) => format!("write \"@every {step}{unit}\""),
            None => format!("use a step of at most {count}"),
        };
        return Err(format!(
            "{pattern:?} would not run every {step} {name}s, because the {name} field starts again after {count}: \
             {advice}"
        ));
    }
    Ok(())
}

/// Splits a cron pattern into its time zone prefix and its other words. Also removes quotes, because they remain part
/// of the value when a compose file has a label such as `- key="value"`.
fn split_zone_and_fields(pattern: &str) -> (Option<String>, Vec<String>) {
    let unquoted = pattern.replace(['"', '\'', '\\'], "");
    let mut words = unquoted.split_whitespace().map(str::to_owned).peekable();
    let prefix = words.next_if(|word| word.starts_with("CRON_TZ=") || word.starts_with("TZ="));
    (prefix, words.collect())
}

/// Returns the duration after `@every`.
fn duration_after_every_keyword(words: &[String]) -> Option<String> {
    let (first, rest) = words.split_first()?;
    // `1 5m` must not become `15m`.
    let separator = if rest.iter().all(|word| parse_ns_with_days(word).is_some()) { "" } else { " " };
    (first.eq_ignore_ascii_case("@every") && !rest.is_empty()).then(|| rest.join(separator))
}

/// Returns the cron field that each word of a pattern sets. A seventh word is the year.
fn cron_fields(words: &[String]) -> &'static [CronField] {
    match words.len() {
        5 => &FIELDS[1..],
        6 | 7 => &FIELDS,
        _ => &[],
    }
}

fn expand_cron_field_shorthand(word: &str, field: &CronField) -> String {
    let word = word.replace('?', "*");
    let rewrite_item = |item: &str| match item.split_once('/') {
        Some((first, step)) if !first.is_empty() && !first.contains(['*', '-']) => {
            format!("{first}-{}/{step}", field.last)
        }
        _ => item.to_owned(),
    };
    word.split(',').map(rewrite_item).collect::<Vec<_>>().join(",")
}
