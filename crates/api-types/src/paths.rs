//! Builds the paths of requests.

/// Builds a percent-encoded query string like `?a=b&c=d`, omitting empty values.
pub fn build_query_string(pairs: &[(&str, &str)]) -> String {
    let mut serializer = url::form_urlencoded::Serializer::new(String::new());
    for (key, value) in pairs.iter().filter(|(_, value)| !value.is_empty()) {
        serializer.append_pair(key, value);
    }
    let text = serializer.finish();
    if text.is_empty() { text } else { format!("?{text}") }
}

/// Percent-encodes one path segment.
pub fn encode_path_segment(text: &str) -> String {
    // Form encoding turns a space into `+`, which is a literal plus in a path.
    url::form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>().replace('+', "%20")
}

pub fn stack_path(stack: &str) -> String {
    format!("/skep/stacks/{}", encode_path_segment(stack))
}

pub fn releases_path(stack: &str) -> String {
    format!("{}/releases", stack_path(stack))
}
