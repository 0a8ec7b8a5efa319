//! Formatting of syslog headers.

use crate::shim_protocol::SyslogFormat;
use crate::time::Timestamp;
use chrono::{DateTime, TimeZone};
use std::fmt::Display;

/// Maximum APP-NAME length in RFC 5424. Longer names are truncated.
const APP_NAME_LENGTH_MAX: usize = 48;

/// The header of one program's syslog lines.
#[derive(Debug, Clone, Copy)]
pub struct SyslogHeader<'a> {
    pub format: SyslogFormat,
    /// Syslog facility, from 0 (kern) to 23 (local7).
    pub facility: u8,
    /// Name of this host.
    pub hostname: &'a str,
    pub tag: &'a str,
    /// Process that sends the lines.
    pub pid: u32,
}

impl SyslogHeader<'_> {
    /// Formats the header. The older formats carry no time zone, so their timestamp is written in `zone`.
    pub fn format<Z: TimeZone<Offset: Display>>(&self, severity: u8, at: Timestamp, zone: &Z) -> String {
        let Self { format, facility, hostname, tag, pid } = *self;
        let priority = facility * 8 + severity;
        let moment = DateTime::from_timestamp_nanos(at.0);
        let local = moment.with_timezone(zone).format("%b %e %H:%M:%S");
        match format {
            SyslogFormat::Local => format!("<{priority}>{local} {tag}[{pid}]: "),
            SyslogFormat::Rfc3164 => format!("<{priority}>{local} {hostname} {tag}[{pid}]: "),
            SyslogFormat::Rfc5424 => {
                let name: String = tag.chars().take(APP_NAME_LENGTH_MAX).collect();
                let moment = moment.format("%Y-%m-%dT%H:%M:%S%.6fZ");
                format!("<{priority}>1 {moment} {hostname} {name} {pid} {name} - ")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chrono::FixedOffset;

    #[test]
    fn lines_begin_as_their_format_says() {
        let at = Timestamp(1_500_000_000_000_000_000);
        let tokyo = FixedOffset::east_opt(9 * 3600).unwrap();
        let check = |format, severity, expect: &str| {
            let head = SyslogHeader { format, facility: 3, hostname: "host", tag: "0123", pid: 7 };
            assert_eq!(head.format(severity, at, &tokyo), expect);
        };
        check(SyslogFormat::Local, 6, "<30>Jul 14 11:40:00 0123[7]: ");
        check(SyslogFormat::Rfc3164, 3, "<27>Jul 14 11:40:00 host 0123[7]: ");
        check(SyslogFormat::Rfc5424, 6, "<30>1 2017-07-14T02:40:00.000000Z host 0123 7 0123 - ");
    }
}
