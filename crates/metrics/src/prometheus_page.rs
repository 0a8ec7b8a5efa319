//! Collects samples and encodes them in the Prometheus text format.

use prometheus::TextEncoder;
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};
use std::collections::BTreeMap;

/// The text of `docs/reference/metrics.md`. Metric names and their Prometheus help texts are read from the table in that
/// document, and are defined nowhere else.
const MANUAL: &str = include_str!("../../../docs/reference/metrics.md");

pub(crate) type MetricLabels<'a> = [(&'a str, &'a str)];

#[derive(Default)]
pub(crate) struct MetricsPage(BTreeMap<&'static str, Vec<Metric>>);

fn is_counter(name: &str) -> bool {
    name.ends_with("_total")
}

fn help_text(name: &str) -> Option<String> {
    let row = MANUAL.lines().find_map(|line| line.strip_prefix("| `")?.strip_prefix(name)?.strip_prefix("` |"))?;
    Some(row.split('|').nth(1)?.trim().replace('`', ""))
}

impl MetricsPage {
    pub(crate) fn add_sample(&mut self, name: &'static str, labels: &MetricLabels<'_>, value: f64) {
        let pair = |(name, value): &(&str, &str)| {
            let mut pair = LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value((*value).to_owned());
            pair
        };
        let mut metric = Metric::from_label(labels.iter().filter(|(_, value)| !value.is_empty()).map(pair).collect());
        let mut counter = Counter::default();
        let mut gauge = Gauge::default();
        counter.set_value(value);
        gauge.set_value(value);
        if is_counter(name) {
            metric.set_counter(counter)
        } else {
            metric.set_gauge(gauge)
        }
        self.0.entry(name).or_default().push(metric);
    }

    pub(crate) fn add_integer_sample(&mut self, name: &'static str, labels: &MetricLabels<'_>, value: u64) {
        self.add_sample(name, labels, value as f64);
    }

    pub(crate) fn add_bool_sample(&mut self, name: &'static str, labels: &MetricLabels<'_>, value: bool) {
        self.add_integer_sample(name, labels, value.into());
    }

    pub(crate) fn encode_text(self) -> String {
        let family = |(name, metrics): (&str, Vec<Metric>)| {
            let mut family = MetricFamily::default();
            family.set_name(name.to_owned());
            family.set_help(help_text(name).unwrap_or_default());
            family.set_field_type(if is_counter(name) { MetricType::COUNTER } else { MetricType::GAUGE });
            family.set_metric(metrics);
            family
        };
        let families: Vec<MetricFamily> = self.0.into_iter().map(family).collect();
        TextEncoder::new().encode_to_string(&families).expect("each family has a name and a sample")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_text_and_the_manual_gives_the_help() {
        let mut page = MetricsPage::default();
        page.add_integer_sample("skep_dns_queries_total", &[("name", "a\"} 1\nb\\"), ("stack", "")], 2);
        let expected = "# HELP skep_dns_queries_total DNS queries from containers\n\
                        # TYPE skep_dns_queries_total counter\n\
                        skep_dns_queries_total{name=\"a\\\"} 1\\nb\\\\\"} 2\n";
        assert_eq!(page.encode_text(), expected);
    }
}
