//! The checks of `skep doctor` for what fills the disk, or could. Does no I/O.

use super::finding::{Finding, Severity};
use skep_api_types::disk::DiskReport;

/// Adds the largest users to the findings about a full disk, and appends the findings about settings.
pub(super) fn add_disk_findings(found: &mut Vec<Finding>, report: &DiskReport) {
    for finding in found.iter_mut().filter(|finding| finding.level != Severity::Ok) {
        let users = match finding.subject.as_str() {
            "disk" => &report.largest,
            "inodes" => &report.most_files,
            _ => continue,
        };
        finding.remedy = format!("free some space; the largest users are {}", users.join(", "));
    }
    let add = |line: &str| format!("add {line} to /etc/skep/daemon.json, and restart the daemon");
    if report.lacks_log_limit {
        let remedy = add(r#""log-opts": {"max-size": "20m", "max-file": "5"}"#) + "; it applies to new containers";
        found.push(Finding::failed(
            Severity::Warning,
            "logs",
            "not limited",
            "one container can fill the disk",
            remedy,
        ));
    }
    if report.lacks_image_pruning {
        let remedy = add(r#""prune-images-at": 80"#);
        found.push(Finding::failed(Severity::Warning, "images", "never pruned", "old images fill the disk", remedy));
    }
    if !report.in_memory.is_empty() {
        found.push(Finding::failed(
            Severity::Warning,
            "tasks",
            format!("started on a full disk: {}", report.in_memory.join(", ")),
            "outside their volumes they can write only 64 MiB, which is kept in memory",
            "once the disk has room, run skep service update --force on their services",
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_data_root_gets_the_lines_to_add() {
        let mut found = Vec::new();
        add_disk_findings(&mut found, &DiskReport::default());
        assert!(found.is_empty());
        let report = DiskReport { lacks_log_limit: true, lacks_image_pruning: true, ..DiskReport::default() };
        add_disk_findings(&mut found, &report);
        assert!(found[0].remedy.contains("log-opts") && found[1].remedy.contains("prune-images-at"));
    }
}
