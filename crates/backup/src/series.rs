//! The series of backups of one volume, and the names of its tars.

use serde::{Deserialize, Serialize};
use skep_model::Timestamp;

const EXTENSION: &str = ".tar.zst";
/// The timestamp format in backup names, where `0` matches any digit. These timestamps sort lexicographically.
const TIME_PATTERN: &str = "00000000T000000Z";

/// The successive backups of one volume of one service replica.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VolumeBackupSeries {
    pub volume: String,
    /// The name that the backup files start with, made of the service, replica number and volume, such as `db.1.data`.
    pub name: String,
    /// The time at which this series of backups begins. Older backup files with the same name prefix hold a previous
    /// volume's data, so they are neither deleted nor counted towards the number to keep. File names record only whole
    /// seconds, so a backup from the same second as `since` counts as older.
    pub since: Timestamp,
}

impl VolumeBackupSeries {
    /// Returns the prefix shared by all file names of the series.
    #[must_use]
    pub fn file_name_prefix(&self) -> String {
        format!("{}@", self.name)
    }

    #[must_use]
    pub fn file_name(&self, at: Timestamp) -> String {
        format!("{}{}{EXTENSION}", self.file_name_prefix(), format_backup_timestamp(at))
    }

    /// Whether a file is a backup of this series.
    #[must_use]
    pub fn includes_file(&self, file_name: &str) -> bool {
        self.timestamp_in_file_name(file_name).is_some()
    }

    /// Whether a file is a backup of any volume of the replica whose names begin with `prefix`, such as `db.1.`.
    #[must_use]
    pub fn is_file_of_replica(file_name: &str, prefix: &str) -> bool {
        file_name.starts_with(prefix) && file_name.ends_with(EXTENSION)
    }

    pub(crate) fn timestamp_in_file_name<'a>(&self, file_name: &'a str) -> Option<&'a str> {
        let time = file_name.strip_prefix(&self.file_name_prefix())?.strip_suffix(EXTENSION)?;
        let fits = |(byte, wanted): (u8, u8)| if wanted == b'0' { byte.is_ascii_digit() } else { byte == wanted };
        (time.len() == TIME_PATTERN.len() && time.bytes().zip(TIME_PATTERN.bytes()).all(fits)).then_some(time)
    }
}

pub(crate) fn format_backup_timestamp(at: Timestamp) -> String {
    at.to_chrono().format("%Y%m%dT%H%M%SZ").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_a_backup_gets_belong_to_a_series() {
        let series = VolumeBackupSeries { name: "db.1.data".into(), ..VolumeBackupSeries::default() };
        let at = Timestamp::parse_rfc3339("2027-01-01T03:00:00.5Z").unwrap();
        assert_eq!(series.file_name(at), "db.1.data@20270101T030000Z.tar.zst");
        assert!(series.includes_file("db.1.data@20270101T030000Z.tar.zst"));
        for other in [
            "db.1.data@before-the-crash.tar.zst",
            "db.1.data2@20270101T030000Z.tar.zst",
            "db.1.data@20270101T030000Z.tar.zst.partial",
        ] {
            assert!(!series.includes_file(other), "{other}");
        }
    }
}
