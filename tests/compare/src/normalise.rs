//! Removes from a result what differs between any two runs: ids, times, allocated addresses, counters, and the order of
//! lists that have none.

use regex::Regex;
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// Addresses that the cases choose themselves are in `10.7x.0.0/16` and `fd77::/16`, and stay as they are.
const PATTERNS: [(&str, &str); 14] = [
    (r"SWM(TKN|KEY)-1-\S+", "<token>"),
    (r"(?s)-----BEGIN.*", "<pem>"),
    (r"/var/lib/(docker|skep)\b", "<data root>"),
    (r"\b[0-9a-f]{64}\b", "<id>"),
    (r"\b[0-9a-z]{25}\b", "<swarm id>"),
    (r"\b[0-9a-f]{12}\b", "<short id>"),
    (r"2\d{3}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)", "<time>"),
    (r"\b(172\.(1[6-9]|2\d|3[01])|192\.168|10\.0)\.\d+\.\d+\b", "<address>"),
    (r"\bfd([0-68-9a-f].|7[0-68-9a-f]):[0-9a-f:]+", "<address>"),
    (r"02:aa:00:00:00:01", "<chosen mac>"),
    (r"\b[0-9a-f]{2}(:[0-9a-f]{2}){5}\b", "<mac>"),
    (r"\b(Less than a second|\d+ seconds?|About a minute|\d+ minutes)", "<duration>"),
    (r"^[3-6]\d{4}$", "<port>"),
    (r"\b(eth)[1-9]\b", "$1<n>"),
];
/// Numbers of which only the sign is compared.
const COUNTERS: [&str; 15] = [
    "Created",
    "Index",
    "LayersSize",
    "Pid",
    "PID",
    "SharedSize",
    "Size",
    "SizeRootFs",
    "SizeRw",
    "SpaceReclaimed",
    "VirtualSize",
    "size",
    "time",
    "timeNano",
    "TotalSize",
];
/// Objects in which only the presence of numbers is compared.
const STATISTICS: [&str; 5] = ["cpu_stats", "precpu_stats", "memory_stats", "blkio_stats", "pids_stats"];
/// Lists whose order means something. The key of a response that is a list is `body`.
const ORDERED: [&str; 10] =
    ["Args", "Cmd", "Command", "Entrypoint", "Shell", "Test", "Titles", "args", "lines", "resolv"];
/// The fields that identify the elements of other lists.
const SORT_KEYS: [&str; 9] =
    ["/Names/0", "/Destination", "/Name", "/Spec/Name", "/RepoTags/0", "/Target", "/Path", "/Slot", "/PrivatePort"];
/// Programs look for these phrases in errors and warnings. The rest of a message is each engine's own.
const PHRASES: [&str; 27] = [
    "address already in use",
    "already attached to network",
    "already exists",
    "container is running",
    "executable file not found",
    "has active endpoints",
    "invalid filter",
    "invalid reference format",
    "is already in progress",
    "is already in use",
    "is not a swarm manager",
    "is not paused",
    "is not running",
    "is paused",
    "join token is necessary",
    "must be forced",
    "No such container",
    "No such exec instance",
    "No such image",
    "no such volume",
    "not part of a swarm",
    "page not found",
    "port is already allocated",
    "pre-defined network",
    "Could not find the file",
    "update out of sequence",
    "volume is in use",
];

pub(crate) fn normalise_result(operation: &str, mut result: Value) -> Value {
    if let Some(body) = result.get_mut("body").filter(|body| body.get("message").is_none()) {
        match operation {
            "ImageBuild" | "ImageCreate" | "ImageLoad" | "ImagePush" => *body = summarise_progress(body.take()),
            "SystemEvents" => *body = summarise_events(&lines(body.take())),
            "ContainerStats" => *body = lines(body.take()).swap_remove(0),
            "ContainerTop" => body["Processes"] = describe_processes(&body["Processes"]),
            // Containers are listed by age.
            "ContainerList" => *body = json!({ "lines": body.take() }),
            _ => {}
        }
    }
    if operation == "probe" && result.is_object() {
        result["mounts"] = describe_mounts(&result["mounts"]);
        let has_default_route = texts(&result["routes"]).any(|route| route.starts_with("default "));
        result["has_default_route"] = has_default_route.into();
    }
    normalise("", result, false)
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Splits the probe's lines into fields, so that a rule about one property of a mount says nothing about the others.
fn describe_mounts(lines: &Value) -> Value {
    const FIELDS: [&str; 4] = ["type", "flags", "options", "propagation"];
    let mut mounts = Map::new();
    for line in texts(lines) {
        let mut words = line.split(' ');
        let mut target = words.next().unwrap_or_default().to_owned();
        while mounts.contains_key(&target) {
            target += " again";
        }
        mounts.insert(target, FIELDS.into_iter().zip(words).collect());
    }
    mounts.into()
}

/// Returns the phrases of [`PHRASES`] that a message contains.
pub(crate) fn phrases_in(message: &str) -> impl Iterator<Item = &'static str> {
    PHRASES.into_iter().filter(move |phrase| message.contains(phrase))
}

fn lines(mut body: Value) -> Vec<Value> {
    match body.get_mut("lines").map(Value::take) {
        Some(Value::Array(lines)) => lines,
        _ => vec![body],
    }
}

/// Keeps the cells of `top` that begin with a letter, except the state, whose flags depend on the shim.
fn describe_processes(rows: &Value) -> Value {
    let is_kept = |cell: &&str| cell.starts_with(|c: char| c.is_ascii_lowercase());
    let cells = |row: &Value| row.as_array().into_iter().flatten().filter_map(Value::as_str).filter(is_kept).collect();
    rows.as_array().into_iter().flatten().map(cells).collect::<Vec<Value>>().into()
}

/// Keeps the lines that programs read. Which layers are transferred depends on the earlier cases.
fn summarise_progress(body: Value) -> Value {
    const PREFIXES: [&str; 7] =
        ["Status: ", "Digest: ", "Loaded image", "Successfully ", "sha256:", "Step ", "The push refers"];
    let mut kept = Vec::new();
    let mut summary = json!({});
    for line in lines(body) {
        let text = line["status"].as_str().or_else(|| line["stream"].as_str()).unwrap_or_default();
        if PREFIXES.iter().any(|prefix| text.starts_with(prefix)) || text.starts_with("output ") {
            kept.push(text.trim_end().to_owned());
        }
        if let Some(aux) = line.get("aux") {
            summary["aux"] = aux.clone();
        }
        if line.get("error").is_some() {
            summary["failed"] = line["errorDetail"].is_object().into();
        }
    }
    summary["lines"] = kept.into();
    summary
}

/// Returns each kind of event once, and the order of each container's lifecycle events. The order of other events
/// differs between two runs of Docker.
pub(crate) fn summarise_events(events: &[Value]) -> Value {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    // The containers of tasks are removed in the background, and those of builds are each builder's own affair.
    let has_services = events.iter().any(|event| event["Type"] == "service");
    let is_of_build = |event: &&Value| event["Type"] == "container" && text(&event["from"]).starts_with("sha256:");
    let of_builds: BTreeSet<String> = events.iter().filter(is_of_build).map(|event| text(&event["id"])).collect();
    // Docker reports the removal of a container whose creation has failed.
    let count = |id: &Value| events.iter().filter(|event| event["id"] == *id).count();
    let is_of_failed_creation =
        |event: &Value| event["Type"] == "container" && event["Action"] == "destroy" && count(&event["id"]) == 1;
    let mut kinds = Map::new();
    let mut lifecycles: BTreeMap<String, String> = BTreeMap::new();
    for event in events.iter().filter(|event| !is_of_failed_creation(event)) {
        let attributes = &event["Actor"]["Attributes"];
        let container = if event["Type"] == "container" { &event["id"] } else { &attributes["container"] };
        if of_builds.contains(&text(container)) || (has_services && event["scope"] == "local") {
            continue;
        }
        let action = text(&event["Action"]);
        let verb = action.split(':').next().unwrap_or_default();
        let network = if event["Type"] == "network" { text(&attributes["name"]) } else { String::new() };
        let kind = format!("{} {verb} {network}", text(&event["Type"]));
        let example = kinds.entry(kind.trim_end()).or_insert_with(|| normalise("", event.clone(), false));
        // Docker mounts a container's volumes in random order.
        if verb == "mount" && text(&attributes["destination"]) < text(&example["Actor"]["Attributes"]["destination"]) {
            *example = normalise("", event.clone(), false);
        }
        if event["Type"] == "container" && ["create", "start", "die", "pause", "unpause", "destroy"].contains(&verb) {
            let name = text(&normalise("name", attributes["name"].clone(), false));
            *lifecycles.entry(name).or_default() += &format!("{verb} ");
        }
    }
    json!({ "kinds": kinds, "lifecycles": lifecycles })
}

fn normalise(key: &str, value: Value, is_statistic: bool) -> Value {
    let is_statistic = is_statistic || STATISTICS.contains(&key) || key.starts_with("rx_") || key.starts_with("tx_");
    match value {
        Value::String(_) if key.starts_with("CertIssuer") => "<certificate>".into(),
        Value::String(_) if ["execDuration", "reclaimed"].contains(&key) => "<number>".into(),
        Value::String(text) if ["name", "Name"].contains(&key) && is_generated_name(&text) => "<name>".into(),
        Value::String(text) => normalise_text(&text).into(),
        Value::Number(_) if is_statistic => "<number>".into(),
        Value::Number(number) if COUNTERS.contains(&key) && number.as_i64() > Some(0) => "<positive>".into(),
        Value::Number(number) if key.starts_with("Publi") && number.as_i64() >= Some(30000) => "<port>".into(),
        Value::Array(items) => {
            let mut items: Vec<Value> = items.into_iter().map(|item| normalise("", item, is_statistic)).collect();
            if !ORDERED.contains(&key) {
                items.sort_by_cached_key(sort_key);
            }
            items.into()
        }
        // Untagged images are ordered by their content.
        Value::Object(fields) if key == "Labels" && fields.is_empty() => Value::Null,
        Value::Object(fields) => normalise_object(fields, is_statistic),
        other => other,
    }
}

fn normalise_object(fields: Map<String, Value>, is_statistic: bool) -> Value {
    let mut by_key: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for (key, value) in fields {
        let value = normalise(&key, value, is_statistic);
        // Only a long key can be an id.
        by_key.entry(if key.len() < 25 { key } else { normalise_text(&key) }).or_default().push(value);
    }
    let merge = |(key, mut values): (String, Vec<Value>)| {
        values.sort_by_cached_key(sort_key);
        let value = if key.contains("id>") { values.into() } else { values.swap_remove(0) };
        (key, value)
    };
    by_key.into_iter().map(merge).collect()
}

/// No case names an object with an underscore.
fn is_generated_name(name: &str) -> bool {
    name.contains('_') && !name.starts_with("docker_")
}

fn sort_key(value: &Value) -> (String, String) {
    (identify(value).to_string(), value.to_string())
}

/// Returns the name of an element of a list, or the element itself.
pub(crate) fn identify(value: &Value) -> &Value {
    SORT_KEYS.iter().find_map(|pointer| value.pointer(pointer)).unwrap_or(value)
}

fn normalise_text(text: &str) -> String {
    static COMPILED: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
        // The ASCII word boundary is much faster than that of Unicode.
        let compile = |pattern: &str| Regex::new(&pattern.replace(r"\b", r"(?-u:\b)")).expect("the patterns are valid");
        PATTERNS.iter().map(|(pattern, replacement)| (compile(pattern), *replacement)).collect()
    });
    // Most texts are short words, which no pattern matches.
    if !text.contains(|c: char| c.is_ascii_digit() || " -".contains(c))
        && !text.starts_with("/var/lib")
        && text.len() < 25
    {
        return text.to_owned();
    }
    let replace =
        |text: String, (pattern, replacement): &(Regex, &str)| pattern.replace_all(&text, *replacement).into();
    COMPILED.iter().fold(text.to_owned(), replace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_values_are_replaced_and_chosen_ones_stay() {
        assert_eq!(normalise_text("172.17.0.2 0123456789ab 6e:11:22:33:44:55"), "<address> <short id> <mac>");
        for chosen in ["10.77.0.2 fd77::2", "0001-01-01T00:00:00Z", "8080"] {
            assert_eq!(normalise_text(chosen), chosen);
        }
    }

    #[test]
    fn only_lists_without_an_order_are_sorted() {
        let result = normalise_result("", json!({ "Cmd": ["b", "a"], "Aliases": ["b", "a"], "Pid": 0, "Size": 7 }));
        assert_eq!(result, json!({ "Cmd": ["b", "a"], "Aliases": ["a", "b"], "Pid": 0, "Size": "<positive>" }));
    }
}
