//! Builds trees from YAML events, with aliases and merge keys resolved.

use std::collections::{BTreeMap, BTreeSet};

use sampan_yaml::redact;
use serde_saphyr::granit_parser::{ErrorKind, Event, Options, Parser, ScalarStyle, StrInput, Tag};

use super::context::{Context, MAX_ERRORS, check_depth};
use super::node::{Map, MergeTag, NODE_BYTES, Node, Value};
use super::{Result, scalar};
use crate::diagnostic::{Diagnostic, Location};

/// Parses the documents of a file, except the empty ones.
pub fn parse(context: &mut Context, text: &str, start: Location) -> Result<Vec<Node>> {
    warn_of_no_break_spaces(context, text, &start);
    let text = &repair(context, text, &start)?;
    let mut reader = TreeReader {
        context,
        text,
        parser: parser(text),
        location: start,
        anchors: BTreeMap::new(),
    };

    let mut documents = Vec::new();
    while let Some(event) = reader.next_node()? {
        let document = reader.node(event, 0)?;
        match document.value {
            Value::Null => {}
            Value::Map(_) => documents.push(document),
            _ => return Err(document.error("expected a mapping with a key such as `services`")),
        }
    }
    Ok(documents)
}

/// Text that is copied from a web page may have these in place of spaces, and nobody can see why it is misread.
fn warn_of_no_break_spaces(context: &mut Context, text: &str, start: &Location) {
    let lines = (1..).zip(text.lines()).filter(|(_, content)| {
        let content = content.trim_start_matches([' ', '-']);
        !content.starts_with('#') && (content.starts_with('\u{a0}') || content.contains(":\u{a0}"))
    });
    for (line, _) in lines.take(MAX_ERRORS) {
        let location = Location {
            line,
            ..start.clone()
        };
        let message = "this line has a no-break space (U+00A0), which is not a space in YAML";
        context.warnings.insert(Diagnostic::at(&location, message));
    }
}

fn parser(text: &str) -> Parser<'_, StrInput<'_>> {
    let mut options = Options::default();
    options.emit_comments = false;
    options.block_scalar_eof_without_line_feed = true;
    Parser::new_from_str_with_options(text, options)
}

/// Rewrites two things that YAML forbids and Compose accepts: `"value"#comment`, and a bare dash in `[-O, -]`.
fn repair(context: &mut Context, text: &str, start: &Location) -> Result<String> {
    let mut text = text.to_owned();
    loop {
        let Some(error) = parser(&text).find_map(Result::err) else {
            return Ok(text);
        };
        match (
            error.kind(),
            text.char_indices().nth(error.marker().index()),
        ) {
            (ErrorKind::CommentNotSeparated, Some((offset, '#'))) => {
                text.insert(offset, ' ');
                text = separate_comments(&text);
            }
            (ErrorKind::PlainScalarStartsWithDashFlowIndicator, Some((offset, '-')))
                if text[..offset].trim_end().ends_with(['[', ',']) =>
            {
                text.replace_range(offset..=offset, "'-'")
            }
            _ => return Ok(text),
        }
        context.charge(text.len(), start)?;
    }
}

/// Puts a space before all comments that touch a closing quote or bracket, in one pass instead of one for each.
///
/// It tries a space at every such `#`, and keeps those that the parser finds right after the end of a value.
fn separate_comments(text: &str) -> String {
    let with_spaces = |offsets: &[usize]| {
        let starts = [0].iter().chain(offsets);
        let ends = offsets.iter().copied().chain([text.len()]);
        Vec::from_iter(starts.zip(ends).map(|(start, end)| &text[*start..end])).join(" ")
    };
    let mut candidates = Vec::from_iter(text.match_indices('#').map(|(offset, _)| offset));
    candidates.retain(|offset| text[..*offset].ends_with(['"', '\'', ']', '}']));

    let trial = with_spaces(&candidates);
    let mut value_ends = BTreeSet::new();
    for (event, span) in parser(&trial).map_while(Result::ok) {
        let is_closed = matches!(
            event,
            Event::SequenceEnd { .. }
                | Event::MappingEnd { .. }
                | Event::Scalar {
                    style: ScalarStyle::SingleQuoted { .. } | ScalarStyle::DoubleQuoted { .. },
                    ..
                }
        );
        if is_closed && !span.is_empty() {
            value_ends.extend(span.end.byte_offset());
        }
    }
    let numbered = candidates.into_iter().enumerate();
    let comments =
        numbered.filter(|(spaces_before, offset)| value_ends.contains(&(offset + spaces_before)));
    with_spaces(&Vec::from_iter(comments.map(|(_, offset)| offset)))
}

struct TreeReader<'a, 'options> {
    context: &'a mut Context<'options>,
    text: &'a str,
    parser: Parser<'a, StrInput<'a>>,
    /// The line of the latest event.
    location: Location,
    anchors: BTreeMap<usize, Node>,
}

impl<'a> TreeReader<'a, '_> {
    /// The event that begins the next node, or `None` at the end of a collection or of the file.
    fn next_node(&mut self) -> Result<Option<Event<'a>>> {
        while let Some(result) = self.parser.next_event() {
            let (event, span) = result.map_err(|error| {
                self.location.line = error.marker().line();
                self.error(&format!("invalid YAML: {}", error.info()))
            })?;
            self.location.line = span.start.line();
            match event {
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } | Event::StreamEnd { .. } => {
                    break;
                }
                event if event.is_node() => return Ok(Some(event)),
                _ => {}
            }
        }
        Ok(None)
    }

    fn node(&mut self, event: Event, depth: usize) -> Result<Node> {
        check_depth(depth, "the YAML", &self.location)?;
        self.context.charge(NODE_BYTES, &self.location)?;

        let mut node = Node::new(Value::Null, self.location.clone());
        let tag = event.tag().map(Tag::suffix);
        node.value = match &event {
            Event::Alias { anchor_id, .. } => return self.alias(*anchor_id, depth),
            _ if tag == Some("binary") => return Err(self.error("!!binary is not supported")),
            Event::Scalar {
                value: text,
                style: ScalarStyle::Plain { .. },
                ..
            } if tag != Some("str") => scalar::resolve(text),
            Event::Scalar { value: text, .. } => text.as_ref().into(),
            Event::SequenceStart { .. } => self.list(depth + 1)?,
            _ => self.mapping(depth + 1)?,
        };
        match tag {
            Some("reset") => {
                node.tag = Some(MergeTag::Reset);
                node.value = Value::Null;
            }
            Some("override") => node.tag = Some(MergeTag::Override),
            _ if event.tag().is_some_and(Tag::is_custom) => {
                let message = "an unknown YAML tag is ignored; quote a value that begins with `!`";
                self.context.warnings.insert(node.error(message));
            }
            _ => {}
        }

        if let Some(anchor) = event.anchor_id() {
            self.context.charge(node.size(), &node.location)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn alias(&mut self, anchor: usize, depth: usize) -> Result<Node> {
        let Some(node) = self.anchors.get(&anchor) else {
            return Err(self.error("this alias is inside its own anchor"));
        };
        check_depth(depth + node.height(), "the YAML", &self.location)?;
        self.context.charge(node.size(), &self.location)?;
        Ok(node.clone())
    }

    fn list(&mut self, depth: usize) -> Result<Value> {
        let mut items = Vec::new();
        while let Some(event) = self.next_node()? {
            items.push(self.node(event, depth)?);
        }
        Ok(Value::List(items))
    }

    fn mapping(&mut self, depth: usize) -> Result<Value> {
        let mut map = Map::new();
        while let Some(event) = self.next_node()? {
            let location = self.location.clone();
            let key = self.node(event, depth)?;
            let (Value::Text(key), Some(event)) = (key.value, self.next_node()?) else {
                return Err(Diagnostic::at(
                    &location,
                    "a key must be a string; put it in quotes",
                ));
            };
            if map.contains_key(&key) {
                let message = format!("duplicate key {}", redact::key(&key, self.text));
                return Err(Diagnostic::at(&location, message));
            }
            map.insert(
                key,
                Node {
                    location,
                    ..self.node(event, depth)?
                },
            );
        }

        if let Some(defaults) = map.remove("<<") {
            inherit(&mut map, defaults)?;
        }
        Ok(Value::Map(map))
    }

    fn error(&self, message: &str) -> Diagnostic {
        Diagnostic::at(&self.location, message)
    }
}

/// Applies a merge key. The mapping's own keys win, and then those of earlier aliases.
fn inherit(map: &mut Map, defaults: Node) -> Result<()> {
    match defaults.value {
        Value::List(items) => items.into_iter().try_for_each(|item| inherit(map, item)),
        Value::Map(entries) => {
            for (key, node) in entries {
                map.entry(key).or_insert(node);
            }
            Ok(())
        }
        _ => Err(defaults.error("`<<` needs a mapping or a list of mappings")),
    }
}
