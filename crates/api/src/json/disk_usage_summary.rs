//! The totals per kind of object that `GET /system/df` has since API 1.52.

use serde_json::{Map, Value, json};

/// One kind of object in the report.
struct Kind {
    list: &'static str,
    summary: &'static str,
    is_active: fn(&Value) -> bool,
    /// The bytes that removing the object would free.
    own_bytes: fn(&Value) -> i64,
}

const KINDS: [Kind; 4] = [
    Kind {
        list: "Images",
        summary: "ImageUsage",
        is_active: |image| number(&image["Containers"]) > 0,
        own_bytes: |image| number(&image["Size"]) - number(&image["SharedSize"]),
    },
    Kind {
        list: "Containers",
        summary: "ContainerUsage",
        is_active: |container| matches!(container["State"].as_str(), Some("running" | "paused" | "restarting")),
        own_bytes: |container| number(&container["SizeRw"]),
    },
    Kind {
        list: "Volumes",
        summary: "VolumeUsage",
        is_active: |volume| number(&volume["UsageData"]["RefCount"]) > 0,
        own_bytes: |volume| number(&volume["UsageData"]["Size"]),
    },
    Kind {
        list: "BuildCache",
        summary: "BuildCacheUsage",
        is_active: |cache| cache["InUse"] == true,
        own_bytes: |cache| number(&cache["Size"]),
    },
];

/// Adds a summary for each list in `report`. If `verbose` is set, the lists move into their summaries.
pub(crate) fn add_summaries(report: &mut Map<String, Value>, verbose: bool) {
    for kind in KINDS {
        let Some(Value::Array(items)) = report.get(kind.list) else { continue };
        let (active, idle): (Vec<&Value>, Vec<&Value>) = items.iter().partition(|item| (kind.is_active)(item));
        let sum = |items: &[&Value]| items.iter().map(|item| (kind.own_bytes)(item)).sum::<i64>();
        // Layers that images share count once.
        let layers = report.get("LayersSize").filter(|_| kind.list == "Images");
        let mut summary = json!({
            "ActiveCount": active.len(),
            "TotalCount": items.len(),
            "Reclaimable": sum(&idle),
            "TotalSize": layers.map_or_else(|| sum(&active) + sum(&idle), number),
        });
        if verbose {
            summary["Items"] = report.remove(kind.list).unwrap_or_default();
        }
        report.insert(kind.summary.into(), summary);
    }
}

/// An unknown size is -1, and counts as 0.
fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or_default().max(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unshared_bytes_of_idle_objects_are_reclaimable() {
        let images =
            json!([{ "Containers": 1, "Size": 10, "SharedSize": 8 }, { "Containers": 0, "Size": 13, "SharedSize": 8 }]);
        let mut report = Map::from_iter([("Images".to_owned(), images.clone()), ("LayersSize".to_owned(), 15.into())]);
        add_summaries(&mut report, true);
        let expected = json!({ "ActiveCount": 1, "TotalCount": 2, "Reclaimable": 5, "TotalSize": 15, "Items": images });
        assert_eq!(report["ImageUsage"], expected);
        assert!(!report.contains_key("Images") && !report.contains_key("VolumeUsage"));
    }
}
