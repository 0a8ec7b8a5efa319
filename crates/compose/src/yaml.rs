//! Parses YAML into trees. The limits on depth, value count and size apply after aliases are expanded, so a small file
//! cannot expand into a huge one.

use crate::error::{Error, Result, SourcePosition};
use crate::yaml_tree::{Map, MappingEntry, MergeMode, Node, Value, parse_unquoted_scalar};
use granit_parser::{ErrorKind, Event, Marker, Parser, ScalarStyle, ScanError, Tag};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum size of one compose file in bytes.
pub const FILE_BYTES_MAX: usize = 4 << 20;
/// Maximum total number of bytes to reparse for one file. The YAML parser rejects tab indentation inside `[...]` or
/// `{...}`, so such tabs are replaced with spaces and parsing restarts. This limit bounds that repeated work.
const READ_BYTES_MAX: usize = FILE_BYTES_MAX;
/// An unknown tag at least this similar to `!reset` or `!override` is rejected as a typo.
const TAG_SIMILARITY_MIN: f64 = 0.85;
/// Maximum length of a tag that is checked for typos.
const TAG_BYTES_MAX: usize = 16;
/// Maximum nesting depth of mappings and lists.
const DEPTH_MAX: usize = 64;
/// Maximum number of values in one file, counting every use of an alias.
const VALUES_MAX: usize = 200_000;
/// Maximum total bytes of the strings in one file, counting every use of an alias.
const TEXT_BYTES_MAX: usize = 16 << 20;

/// Parses the YAML documents of a file.
///
/// # Errors
/// The file is malformed or too large. The error gives the file, line and column.
pub(crate) fn parse(file: &str, text: &str) -> Result<Vec<Node>> {
    if text.len() > FILE_BYTES_MAX {
        return Err(Error::TooLarge { path: file.to_owned(), limit: FILE_BYTES_MAX });
    }
    let mut text = Cow::Borrowed(text.trim_start_matches('\u{feff}'));
    let mut read = 0;
    loop {
        let mut builder = TreeBuilder { file: file.into(), ..TreeBuilder::default() };
        let Err((error, at)) = builder.parse_text(&text) else { return Ok(builder.documents) };
        read += text.len();
        match at.filter(|_| read < READ_BYTES_MAX).and_then(|at| replace_flow_collection_tabs(&text, at.line())) {
            Some(spaced) => text = Cow::Owned(spaced),
            None => return Err(error),
        }
    }
}

/// Replaces tab indentation with spaces in the flow collection (`[...]` or `{...}`) that contains `line`, keeping
/// column numbers unchanged. The YAML library rejects such tabs, although other parsers accept them. Returns `None` if
/// the line is not in a flow collection.
fn replace_flow_collection_tabs(text: &str, line: usize) -> Option<String> {
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let (before, rest) = lines.split_at_checked(line.checked_sub(1)?)?;
    let goes_on = |before: &str, line: &str| {
        let before = before.split(" #").next().unwrap_or_default().trim_end();
        before.ends_with(['[', '{', ',']) || line.trim_start().starts_with([']', '}'])
    };
    let mut last = before.iter().rev().find(|line| !line.trim().is_empty())?;
    let mut spaced = before.concat();
    let mut done = 0;
    for line in rest {
        let content = line.trim_start_matches([' ', '\t']);
        if !content.trim().is_empty() {
            if !goes_on(last, line) {
                break;
            }
            last = line;
        }
        spaced.extend(std::iter::repeat_n(' ', line.len() - content.len()));
        spaced.push_str(content);
        done += 1;
    }
    spaced.extend(rest[done..].iter().copied());
    // Unchanged text would be parsed again in an endless loop.
    (spaced != text).then_some(spaced)
}

/// The size of a parsed YAML value with its aliases expanded. It is counted against the file's size limits.
#[derive(Clone, Copy, Default)]
struct ExpandedYamlSize {
    values: usize,
    bytes: usize,
    depth: usize,
}

#[derive(Default)]
struct TreeBuilder {
    file: Arc<str>,
    open: Vec<UnfinishedCollection>,
    anchors: BTreeMap<usize, (Node, ExpandedYamlSize)>,
    documents: Vec<Node>,
    values: usize,
    bytes: usize,
}

/// A list or mapping that is still being parsed.
struct UnfinishedCollection {
    at: SourcePosition,
    anchor: usize,
    merge: MergeMode,
    size: ExpandedYamlSize,
    content: PartialListOrMapping,
}

enum PartialListOrMapping {
    List(Vec<Node>),
    Map { map: Map, key: Option<(String, SourcePosition)>, merged: Vec<Node> },
}

impl TreeBuilder {
    /// Parses YAML text into trees. If parsing fails because of a tab in the indentation, the error includes the tab's
    /// position, so that the caller can replace it and retry.
    fn parse_text(&mut self, text: &str) -> std::result::Result<(), (Error, Option<Marker>)> {
        for event in Parser::new_from_str(text) {
            let (event, span) = event.map_err(|error| {
                let is_tab = matches!(error.kind(), ErrorKind::TabInBlockIndentation);
                (self.syntax_error(&error, text), is_tab.then(|| *error.marker()))
            })?;
            self.handle_event(event, span.start).map_err(|error| (error, None))?;
        }
        Ok(())
    }

    fn handle_event(&mut self, event: Event<'_>, start: Marker) -> Result<()> {
        let at = self.marker_to_position(&start);
        match event {
            Event::Scalar { value: text, style, anchor_id: anchor, tag, .. } => {
                let bytes = text.len();
                let (value, merge) = parse_scalar(&text, style, tag.as_deref(), &at)?;
                let size = ExpandedYamlSize { values: 1, bytes, depth: 0 };
                self.add_finished_node(Node { at, value, merge }, size, anchor, true)
            }
            Event::SequenceStart { anchor_id: anchor, tag, .. } => {
                self.open_collection(at, anchor, tag.as_deref(), PartialListOrMapping::List(Vec::new()))
            }
            Event::MappingStart { anchor_id: anchor, tag, .. } => {
                let content = PartialListOrMapping::Map { map: Map::new(), key: None, merged: Vec::new() };
                self.open_collection(at, anchor, tag.as_deref(), content)
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => self.close_collection(),
            Event::Alias { anchor_id: anchor, .. } => {
                let Some((_, size)) = self.anchors.get(&anchor) else {
                    return Err(Error::at_position(&at, "this alias refers to a value that contains it"));
                };
                let size = *size;
                // Check the limits before copying the value.
                self.add_size_and_check_limits(size, &at)?;
                match self.anchors.get(&anchor).cloned() {
                    Some((node, size)) => self.add_finished_node(node, size, 0, false),
                    None => Ok(()),
                }
            }
            Event::DocumentStart { .. } => {
                self.anchors.clear();
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn open_collection(
        &mut self,
        at: SourcePosition,
        anchor: usize,
        tag: Option<&Tag>,
        content: PartialListOrMapping,
    ) -> Result<()> {
        if self.open.len() >= DEPTH_MAX {
            return Err(Error::at_position(&at, format!("more than {DEPTH_MAX} levels of nesting")));
        }
        let merge = match tag {
            None => MergeMode::Together,
            Some(tag) if matches!(tag.core_suffix(), Some("map" | "seq")) => MergeMode::Together,
            Some(tag) => parse_merge_tag(tag, &at)?,
        };
        self.open.push(UnfinishedCollection {
            at,
            anchor,
            merge,
            size: ExpandedYamlSize { values: 1, bytes: 0, depth: 1 },
            content,
        });
        Ok(())
    }

    fn close_collection(&mut self) -> Result<()> {
        let Some(open) = self.open.pop() else { return Ok(()) };
        let value = match open.content {
            PartialListOrMapping::List(items) => Value::List(items),
            PartialListOrMapping::Map { mut map, merged, .. } => {
                for node in merged {
                    if let Value::Map(defaults) = node.value {
                        for (key, entry) in defaults {
                            map.entry(key).or_insert(entry);
                        }
                    }
                }
                Value::Map(map)
            }
        };
        self.add_size_and_check_limits(ExpandedYamlSize { values: 1, bytes: 0, depth: 0 }, &open.at)?;
        self.add_finished_node(Node { at: open.at, value, merge: open.merge }, open.size, open.anchor, false)
    }

    /// Adds a fully parsed value to the list or mapping that contains it. A top-level value is stored as a complete
    /// YAML document.
    fn add_finished_node(&mut self, node: Node, size: ExpandedYamlSize, anchor: usize, count: bool) -> Result<()> {
        if count {
            self.add_size_and_check_limits(size, &node.at)?;
        }
        if anchor > 0 {
            self.anchors.insert(anchor, (node.clone(), size));
            // The copy stored for the anchor also uses memory.
            self.add_size_and_check_limits(size, &node.at)?;
        }
        let Some(open) = self.open.last_mut() else {
            self.documents.push(node);
            return Ok(());
        };
        open.size.values += size.values;
        open.size.bytes += size.bytes;
        open.size.depth = open.size.depth.max(size.depth + 1);
        if open.size.depth + self.open.len() > DEPTH_MAX + 1 {
            return Err(Error::at_position(&node.at, format!("more than {DEPTH_MAX} levels of nesting")));
        }
        let open = self.open.last_mut().expect("it was there above");
        match &mut open.content {
            PartialListOrMapping::List(items) => items.push(node),
            PartialListOrMapping::Map { map, key, merged } => match key.take() {
                None => *key = Some(parse_mapping_key(&node)?),
                Some((name, _)) if name == "<<" => merged.extend(resolve_merge_key(node)?),
                Some((name, key_at)) => insert_entry(map, name, key_at, node)?,
            },
        }
        Ok(())
    }

    fn add_size_and_check_limits(&mut self, size: ExpandedYamlSize, at: &SourcePosition) -> Result<()> {
        self.values += size.values;
        self.bytes += size.bytes;
        if self.values > VALUES_MAX {
            return Err(Error::at_position(
                at,
                format!("the file holds more than {VALUES_MAX} values (aliases count in full)"),
            ));
        }
        if self.bytes > TEXT_BYTES_MAX {
            return Err(Error::at_position(
                at,
                format!("the file's texts exceed {TEXT_BYTES_MAX} bytes (aliases count in full)"),
            ));
        }
        Ok(())
    }

    fn marker_to_position(&self, marker: &Marker) -> SourcePosition {
        SourcePosition { file: self.file.clone(), line: marker.line(), column: marker.col() + 1 }
    }

    fn syntax_error(&self, error: &ScanError, text: &str) -> Error {
        let position = self.marker_to_position(error.marker());
        // The scanner may report a tab one line late or one line early.
        let near = || text.lines().enumerate().skip(position.line.saturating_sub(2)).take(3);
        let tab = near().find_map(|(index, line)| {
            let indentation = &line[..line.len() - line.trim_start().len()];
            indentation.find('\t').map(|column| (index + 1, column + 1))
        });
        if let Some((line, column)) = tab {
            let position = SourcePosition { line, column, ..position };
            return Error::at_position(&position, "found a tab in the indentation: YAML requires spaces");
        }
        if near().any(|(_, line)| line.contains('\u{a0}')) {
            return Error::at_position(
                &position,
                format!("{}: there is a no-break space here: type a plain one", error.info()),
            );
        }
        Error::at_position(&position, error.info())
    }
}

fn parse_mapping_key(node: &Node) -> Result<(String, SourcePosition)> {
    match node.as_text() {
        Some(text) => Ok((text, node.at.clone())),
        None => Err(Error::at_position(&node.at, format!("a key must be a text, not {}", node.type_name()))),
    }
}

fn insert_entry(map: &mut Map, name: String, key_at: SourcePosition, node: Node) -> Result<()> {
    if let Some(first) = map.get(&name) {
        let line = first.key_at.line;
        return Err(Error::at_position(&key_at, format!("key \"{name}\" was given before, in line {line}")));
    }
    map.insert(name, MappingEntry { key_at, node });
    Ok(())
}

/// Returns the mappings that a `<<` merge key refers to. Earlier ones take precedence.
fn resolve_merge_key(node: Node) -> Result<Vec<Node>> {
    let at = node.at.clone();
    let sources = match node.value {
        Value::List(items) => items,
        _ => vec![node],
    };
    match sources.iter().find(|source| source.as_map().is_none()) {
        Some(_) => Err(Error::at_position(&at, "\"<<\" takes a mapping or a list of mappings")),
        None => Ok(sources),
    }
}

/// Returns the merge mode for a tag. Unknown tags are ignored unless they look like a typo of `!reset` or `!override`.
fn parse_merge_tag(tag: &Tag, at: &SourcePosition) -> Result<MergeMode> {
    let resembles = |known: &str| strsim::jaro_winkler(&tag.suffix().to_ascii_lowercase(), known) >= TAG_SIMILARITY_MIN;
    match (tag.handle(), tag.suffix()) {
        ("!", "reset") => Ok(MergeMode::Reset),
        ("!", "override") => Ok(MergeMode::Replace),
        ("!", name) if name.len() > TAG_BYTES_MAX || !["reset", "override"].into_iter().any(resembles) => {
            Ok(MergeMode::Together)
        }
        _ => Err(Error::at_position(at, format!("tag {tag} has no meaning here"))),
    }
}

fn parse_scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>, at: &SourcePosition) -> Result<(Value, MergeMode)> {
    let plain_style = matches!(style, ScalarStyle::Plain { .. });
    match tag {
        None if plain_style => Ok((parse_unquoted_scalar(text), MergeMode::Together)),
        None => Ok((Value::Text(text.to_owned()), MergeMode::Together)),
        Some(tag) if tag.is_yaml_core_schema() => {
            let value = match tag.suffix() {
                "str" => Value::Text(text.to_owned()),
                "null" => Value::Null,
                _ => parse_unquoted_scalar(text),
            };
            Ok((value, MergeMode::Together))
        }
        Some(tag) => {
            let merge = parse_merge_tag(tag, at)?;
            let value = if plain_style { parse_unquoted_scalar(text) } else { Value::Text(text.to_owned()) };
            Ok((value, merge))
        }
    }
}

#[cfg(test)]
#[path = "yaml_tests.rs"]
mod tests;
