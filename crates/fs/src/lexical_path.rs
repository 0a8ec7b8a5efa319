//! Operations on paths that do not look at the file system.

/// Normalizes a path lexically to an absolute one without `.`, `..` or repeated slashes.
pub fn normalize_absolute_path(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}
