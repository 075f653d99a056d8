//! A YAML document in which each value knows its file and line.

use std::collections::BTreeMap;
use std::sync::Arc;

use granit_parser::{Event, Parser, ScalarStyle, StrInput};

use super::variables::Variables;
use crate::problem::{Location, Problems, SourceFile};

const MAX_DEPTH: usize = 64;

/// How many values aliases may add to one file.
const MAX_ALIASED_NODES: usize = 200_000;

#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) content: Content,
    /// For the value of a mapping, this is the line of its key.
    pub(crate) location: Location,
    pub(super) tag: MergeTag,
    /// Its text has the value of a variable, which may be a password.
    pub(super) is_interpolated: bool,
}

/// Scalars stay text, because interpolation makes any of them one.
#[derive(Debug, Clone)]
pub(crate) enum Content {
    Null,
    Text(String),
    List(Vec<Node>),
    Map(BTreeMap<String, Node>),
}

/// What a value does to the one that it overrides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MergeTag {
    Merge,
    /// `!override`
    Replace,
    /// `!reset`
    Remove,
}

impl Node {
    /// Returns a node with other content at the same place.
    pub(super) fn with(&self, content: Content) -> Self {
        Self {
            content,
            location: self.location.clone(),
            tag: MergeTag::Merge,
            is_interpolated: self.is_interpolated,
        }
    }

    /// Returns whether this text, or an item of this list, has the value of a variable.
    pub(crate) fn has_variables(&self) -> bool {
        self.as_items().iter().any(|node| node.is_interpolated)
    }

    /// Returns the entries of a mapping, or else none.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&str, &Self)> {
        let map = if let Content::Map(map) = &self.content { Some(map) } else { None };
        map.into_iter().flatten().map(|(key, node)| (key.as_str(), node))
    }

    pub(crate) fn text(&self) -> Option<&str> {
        if let Content::Text(text) = &self.content { Some(text) } else { None }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        if let Content::Map(map) = &self.content { map.get(key) } else { None }
    }

    pub(super) fn map_mut(&mut self) -> Option<&mut BTreeMap<String, Self>> {
        if let Content::Map(map) = &mut self.content { Some(map) } else { None }
    }

    pub(super) fn get_mut(&mut self, key: &str) -> Option<&mut Self> {
        self.map_mut()?.get_mut(key)
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<Self> {
        self.map_mut()?.remove(key)
    }

    /// Returns the items of a list, or else the node itself.
    pub(super) fn as_items(&self) -> &[Self] {
        if let Content::List(items) = &self.content { items } else { std::slice::from_ref(self) }
    }

    fn count(&self) -> usize {
        1 + match &self.content {
            Content::List(items) => items.iter().map(Self::count).sum(),
            Content::Map(map) => map.values().map(Self::count).sum(),
            _ => 0,
        }
    }
}

struct Reader<'a> {
    events: Parser<'a, StrInput<'a>>,
    file: Arc<SourceFile>,
    variables: &'a Variables,
    problems: &'a Problems,
    anchors: BTreeMap<usize, Node>,
    aliased_nodes: usize,
}

/// Parses the documents of a file, and interpolates their values. Returns `None` after a syntax error.
pub(super) fn parse(
    text: &str,
    file: Arc<SourceFile>,
    variables: &Variables,
    problems: &Problems,
) -> Option<Vec<Node>> {
    let events = Parser::new_from_str(text.trim_start_matches('\u{feff}'));
    let mut reader =
        Reader { events, file, variables, problems, anchors: BTreeMap::new(), aliased_nodes: 0 };

    let mut documents = Vec::new();
    loop {
        match reader.next_event()? {
            (Event::StreamEnd { .. }, _) => return Some(documents),
            (
                Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. },
                _,
            ) => {}
            (event, location) => documents.push(reader.read_node(event, location, 0)?),
        }
    }
}

impl<'a> Reader<'a> {
    fn fail<T>(&self, location: &Location, message: impl Into<String>) -> Option<T> {
        self.problems.error(location, message);
        None
    }

    fn next_event(&mut self) -> Option<(Event<'a>, Location)> {
        let event = self.events.next()?;
        let at = |line| Location { file: self.file.clone(), line };
        match event {
            Ok((event, span)) => Some((event, at(span.start.line()))),
            Err(error) => {
                self.fail(&at(error.marker().line()), format!("invalid YAML: {}", error.info()))
            }
        }
    }

    fn read_node(&mut self, event: Event<'a>, location: Location, depth: usize) -> Option<Node> {
        if depth > MAX_DEPTH {
            return self.fail(&location, "the YAML is nested too deeply");
        }
        let anchor = event.anchor_id();
        let tag = match event.tag().map(|tag| tag.suffix()) {
            Some("override") => MergeTag::Replace,
            Some("reset") => MergeTag::Remove,
            _ => MergeTag::Merge,
        };

        let mut is_interpolated = false;
        let content = match event {
            Event::Scalar { value: text, style: ScalarStyle::Plain { .. }, .. }
                if matches!(&*text, "" | "~" | "null" | "Null" | "NULL") =>
            {
                Content::Null
            }
            Event::Scalar { value: text, .. } => {
                let value = self.variables.interpolate(&text, &location, self.problems);
                is_interpolated = value != text.replace("$$", "$");
                Content::Text(value)
            }
            Event::SequenceStart { .. } => self.read_list(depth)?,
            Event::MappingStart { .. } => self.read_map(depth)?,
            Event::Alias { anchor_id, .. } => return self.expand_alias(anchor_id, &location),
            _ => return self.fail(&location, "invalid YAML"),
        };

        let node = Node { content, location, tag, is_interpolated };
        self.anchors.extend(anchor.map(|id| (id, node.clone())));
        Some(node)
    }

    fn expand_alias(&mut self, id: usize, location: &Location) -> Option<Node> {
        let Some(node) = self.anchors.get(&id) else {
            return self.fail(location, "an alias contains itself");
        };
        self.aliased_nodes += node.count();
        if self.aliased_nodes > MAX_ALIASED_NODES {
            return self.fail(location, "the file's aliases expand to too many values");
        }
        Some(node.clone())
    }

    fn read_list(&mut self, depth: usize) -> Option<Content> {
        let mut items = Vec::new();
        loop {
            match self.next_event()? {
                (Event::SequenceEnd { .. }, _) => return Some(Content::List(items)),
                (event, location) => items.push(self.read_node(event, location, depth + 1)?),
            }
        }
    }

    fn read_map(&mut self, depth: usize) -> Option<Content> {
        let mut map = BTreeMap::new();
        let mut merged = Vec::new();

        loop {
            let (key, location) = match self.next_event()? {
                (Event::MappingEnd { .. }, _) => break,
                (Event::Scalar { value: key, .. }, location) => (key.into_owned(), location),
                (_, location) => return self.fail(&location, "a key must be text"),
            };
            let (event, _) = self.next_event()?;
            let value = self.read_node(event, location.clone(), depth + 1)?;

            if key == "<<" {
                merged.extend_from_slice(value.as_items());
            } else if map.insert(key.clone(), value).is_some() {
                self.problems.error(&location, format!("the key {key} is there twice"));
            }
        }

        // A merge key only fills in what the mapping does not set itself.
        for node in merged {
            let Content::Map(defaults) = node.content else {
                return self.fail(&node.location, "<< needs a mapping, or a list of them");
            };
            for (key, value) in defaults {
                map.entry(key).or_insert(value);
            }
        }
        Some(Content::Map(map))
    }
}
