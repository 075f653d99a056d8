//! Parser for the language of Go's `regexp/syntax` with the `Perl` flags.

use std::collections::BTreeMap;
use std::mem;

use regex_syntax::hir::{ClassUnicode, ClassUnicodeRange, Hir, Look, Repetition};

use super::{Error, ErrorKind, classes};

/// Maximum length of a pattern.
const MAX_PATTERN_BYTES: usize = 128 << 10;

/// Go's limit on the product of nested repeat counts.
const MAX_REPEAT_COUNT: u32 = 1000;

/// Maximum number of nested groups.
const MAX_OPEN_GROUPS: usize = 999;

/// Maximum number of nested operators. `regex-automata` compiles them recursively.
const MAX_HEIGHT: u32 = 250;

/// Maximum number of character ranges that are built, copied or case-folded for one pattern.
const MAX_CLASS_RANGES: usize = 1 << 20;

type Result<T> = std::result::Result<T, Error>;

/// A parsed pattern.
pub(super) struct Parsed {
    pub(super) root: Node,
    /// The distinct character classes. A literal character is a class too.
    pub(super) classes: Vec<ClassUnicode>,
}

/// A node of the syntax tree. Groups have no node, because no caller needs submatches.
pub(super) struct Node {
    operator: Operator,
    height: u32,
    /// The largest product of nested repeat counts in this subtree.
    repeat_count: u32,
}

enum Operator {
    /// An index into [`Parsed::classes`].
    Class(usize),
    Look(Look),
    Repeat {
        bounds: Bounds,
        greedy: bool,
        operand: Box<Node>,
    },
    Concat(Vec<Node>),
    Alternate(Vec<Node>),
}

#[derive(Clone, Copy)]
struct Bounds {
    min: u32,
    max: Option<u32>,
}

impl Node {
    fn leaf(operator: Operator) -> Self {
        Self { operator, height: 0, repeat_count: 1 }
    }

    fn join(mut nodes: Vec<Self>, operator: fn(Vec<Self>) -> Operator) -> Self {
        if nodes.len() == 1 {
            return nodes.remove(0);
        }

        let height = nodes.iter().map(|node| node.height + 1).max().unwrap_or(0);
        let repeat_count = nodes.iter().map(|node| node.repeat_count).max().unwrap_or(1);
        Self { operator: operator(nodes), height, repeat_count }
    }

    /// Translates the tree, given the translation of each of [`Parsed::classes`].
    pub(super) fn to_hir(&self, classes: &[Hir]) -> Hir {
        let translate = |nodes: &[Self]| nodes.iter().map(|node| node.to_hir(classes)).collect();
        match &self.operator {
            Operator::Class(index) => classes[*index].clone(),
            Operator::Look(look) => Hir::look(*look),
            Operator::Repeat { bounds, greedy, operand } => Hir::repetition(Repetition {
                min: bounds.min,
                max: bounds.max,
                greedy: *greedy,
                sub: Box::new(operand.to_hir(classes)),
            }),
            Operator::Concat(nodes) => Hir::concat(translate(nodes)),
            Operator::Alternate(nodes) => {
                // A branch that never matches stops `regex-syntax` from extracting a common prefix,
                // which would change the preferred match of `a?a|a?b` in "ab".
                let mut branches: Vec<Hir> = translate(nodes);
                if branches.iter().all(|branch| branch.kind().subs().len() > 1) {
                    branches.push(Hir::fail());
                }
                Hir::alternation(branches)
            }
        }
    }
}

#[derive(Clone, Copy, Default)]
struct Flags {
    ignore_case: bool,
    multi_line: bool,
    dot_matches_newline: bool,
    ungreedy: bool,
}

/// The whole pattern, or a group that is still open.
#[derive(Default)]
struct Group {
    flags: Flags,
    finished_branches: Vec<Node>,
    branch: Vec<Node>,
}

impl Group {
    fn finish_branch(&mut self) {
        self.finished_branches.push(Node::join(mem::take(&mut self.branch), Operator::Concat));
    }

    fn finish(mut self) -> Node {
        self.finish_branch();
        Node::join(self.finished_branches, Operator::Alternate)
    }
}

/// Parses `pattern`, and reports the same first error as Go.
pub(super) fn parse(pattern: &str) -> Result<Parsed> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(ErrorKind::TooLarge.at(pattern));
    }

    let mut parser = Parser { pattern, rest: pattern, ..Parser::default() };
    while let Some(first) = parser.peek() {
        if !parser.parse_repetition()? {
            parser.parse_token(first)?;
        }
        if parser.group.branch.last().is_some_and(|node| node.height > MAX_HEIGHT)
            || parser.outer_groups.len() > MAX_OPEN_GROUPS
        {
            return Err(ErrorKind::TooDeep.at(pattern));
        }
    }
    if !parser.outer_groups.is_empty() {
        return Err(ErrorKind::MissingParenthesis.at(pattern));
    }

    Ok(Parsed { root: parser.group.finish(), classes: parser.classes })
}

#[derive(Default)]
struct Parser<'p> {
    pattern: &'p str,
    /// The unread suffix of `pattern`.
    rest: &'p str,
    group: Group,
    outer_groups: Vec<Group>,
    classes: Vec<ClassUnicode>,
    class_indexes: BTreeMap<Vec<ClassUnicodeRange>, usize>,
    /// The work counted against [`MAX_CLASS_RANGES`].
    class_ranges: usize,
    /// `rest` is known not to contain `:]`. Searching again would take quadratic time.
    past_posix_classes: bool,
}

impl<'p> Parser<'p> {
    fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    fn next_char(&mut self) -> Option<char> {
        self.peek().inspect(|ch| self.rest = &self.rest[ch.len_utf8()..])
    }

    fn eat(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).inspect(|rest| self.rest = rest).is_some()
    }

    /// Reads through `delimiter` and returns the text before it. Reads nothing if it is missing.
    fn read_until(&mut self, delimiter: &str) -> Option<&'p str> {
        let (text, rest) = self.rest.split_once(delimiter)?;
        self.rest = rest;
        Some(text)
    }

    /// Returns an error about the text read since `start`, an earlier value of `rest`.
    fn error_since(&self, start: &str, kind: ErrorKind) -> Error {
        kind.at(&start[..start.len() - self.rest.len()])
    }

    /// Parses the token that starts with `first`, which is not a repetition operator.
    fn parse_token(&mut self, first: char) -> Result<()> {
        match first {
            '(' => return self.parse_group_start(),
            '[' => return self.parse_bracketed_class(),
            '\\' => return self.parse_backslash(),
            _ => self.next_char(),
        };

        let flags = self.group.flags;
        match first {
            ')' => {
                let Some(outer) = self.outer_groups.pop() else {
                    return Err(ErrorKind::UnexpectedParenthesis.at(self.pattern));
                };
                let inner = mem::replace(&mut self.group, outer);
                self.group.branch.push(inner.finish());
            }
            '|' => self.group.finish_branch(),
            '^' => self.push_look(if flags.multi_line { Look::StartLF } else { Look::Start }),
            '$' => self.push_look(if flags.multi_line { Look::EndLF } else { Look::End }),
            '.' => {
                let newline = ClassUnicodeRange::new('\n', '\n');
                let excluded = ClassUnicode::new((!flags.dot_matches_newline).then_some(newline));
                self.push_class(classes::complement(&excluded));
            }
            _ => self.push_literal(first.into())?,
        }

        Ok(())
    }

    fn push_look(&mut self, look: Look) {
        self.group.branch.push(Node::leaf(Operator::Look(look)));
    }

    fn push_class(&mut self, class: ClassUnicode) {
        let index = *self.class_indexes.entry(class.ranges().to_vec()).or_insert_with(|| {
            self.classes.push(class);
            self.classes.len() - 1
        });
        self.group.branch.push(Node::leaf(Operator::Class(index)));
    }

    fn push_literal(&mut self, code_point: u32) -> Result<()> {
        let class = self.apply_flags(classes::range(code_point, code_point))?;
        self.push_class(class);
        Ok(())
    }

    /// Case-folds `class` if the flags say so, and counts it against [`MAX_CLASS_RANGES`].
    fn apply_flags(&mut self, mut class: ClassUnicode) -> Result<ClassUnicode> {
        if self.group.flags.ignore_case {
            // Folding visits every character, so leave out those that it cannot affect.
            let mut folded = class.clone();
            folded.intersect(&classes::FOLDABLE);
            self.class_ranges += folded.iter().map(ClassUnicodeRange::len).sum::<usize>();
            folded.case_fold_simple();
            folded.intersect(&classes::FOLDABLE);
            class.union(&folded);
        }

        self.class_ranges += class.ranges().len();
        if self.class_ranges > MAX_CLASS_RANGES {
            return Err(ErrorKind::TooLarge.at(self.pattern));
        }

        Ok(class)
    }

    /// Applies a repetition operator to the previous node. Returns `false` if no operator is next.
    fn parse_repetition(&mut self) -> Result<bool> {
        let start = self.rest;
        let Some(bounds) = self.parse_bounds()? else { return Ok(false) };
        let greedy = self.eat("?") == self.group.flags.ungreedy;
        let Some(operand) = self.group.branch.pop() else {
            return Err(self.error_since(start, ErrorKind::MissingOperand));
        };

        let copies = bounds.max.unwrap_or(bounds.min.max(1));
        let repeat_count = (copies * operand.repeat_count).max(1);
        if repeat_count > MAX_REPEAT_COUNT {
            return Err(self.error_since(start, ErrorKind::InvalidRepeatCount));
        }
        if self.parse_bounds()?.is_some() {
            self.eat("?");
            return Err(self.error_since(start, ErrorKind::NestedRepetition));
        }

        let height = operand.height + 1;
        let operator = Operator::Repeat { bounds, greedy, operand: Box::new(operand) };
        self.group.branch.push(Node { operator, height, repeat_count });

        Ok(true)
    }

    /// Reads `*`, `+`, `?` or `{min,max}`. A malformed count is literal text, and stays unread.
    fn parse_bounds(&mut self) -> Result<Option<Bounds>> {
        let start = self.rest;
        let bounds = match self.next_char() {
            Some('*') => Some(Bounds { min: 0, max: None }),
            Some('+') => Some(Bounds { min: 1, max: None }),
            Some('?') => Some(Bounds { min: 0, max: Some(1) }),
            Some('{') => self.parse_counted_bounds(),
            _ => None,
        };
        let Some(Bounds { min, max }) = bounds else {
            self.rest = start;
            return Ok(None);
        };

        if !(min..=MAX_REPEAT_COUNT).contains(&max.unwrap_or(min)) {
            return Err(self.error_since(start, ErrorKind::InvalidRepeatCount));
        }

        Ok(bounds)
    }

    fn parse_counted_bounds(&mut self) -> Option<Bounds> {
        let min = self.parse_count()?;
        if self.eat(",}") {
            return Some(Bounds { min, max: None });
        }

        let max = if self.eat(",") { self.parse_count()? } else { min };
        self.eat("}").then_some(Bounds { min, max: Some(max) })
    }

    /// Reads a decimal number without leading zeros, saturating on overflow.
    fn parse_count(&mut self) -> Option<u32> {
        let len = self.rest.bytes().take_while(u8::is_ascii_digit).count();
        let (digits, rest) = self.rest.split_at(len);
        self.rest = rest;

        let is_valid = len == 1 || (len > 1 && !digits.starts_with('0'));
        is_valid.then(|| digits.parse().unwrap_or(u32::MAX))
    }

    /// Parses `(`, `(?P<name>`, `(?<name>`, `(?flags:` or `(?flags)`.
    fn parse_group_start(&mut self) -> Result<()> {
        let start = self.rest;
        if !matches!(start, "(?P<" | "(?<") && (self.eat("(?P<") || self.eat("(?<")) {
            let name =
                self.read_until(">").ok_or_else(|| ErrorKind::InvalidNamedCapture.at(start))?;
            if name.is_empty() || !name.bytes().all(regex_syntax::is_word_byte) {
                return Err(self.error_since(start, ErrorKind::InvalidNamedCapture));
            }
        } else if self.eat("(?") {
            return self
                .parse_flags()
                .ok_or_else(|| self.error_since(start, ErrorKind::InvalidFlags));
        } else {
            self.eat("(");
        }

        self.open_group(self.group.flags);
        Ok(())
    }

    fn open_group(&mut self, flags: Flags) {
        self.outer_groups.push(mem::replace(&mut self.group, Group { flags, ..Group::default() }));
    }

    /// Parses and applies the flags after `(?`. Returns `None` if they are malformed.
    fn parse_flags(&mut self) -> Option<()> {
        let mut flags = self.group.flags;
        let mut enable = true;
        let mut previous = '?';
        loop {
            let ch = self.next_char()?;
            match ch {
                'i' => flags.ignore_case = enable,
                'm' => flags.multi_line = enable,
                's' => flags.dot_matches_newline = enable,
                'U' => flags.ungreedy = enable,
                '-' if enable => enable = false,
                ':' if previous != '-' => {
                    self.open_group(flags);
                    return Some(());
                }
                ')' if previous != '-' => {
                    self.group.flags = flags;
                    return Some(());
                }
                _ => return None,
            }
            previous = ch;
        }
    }

    /// Parses an escape sequence outside brackets.
    fn parse_backslash(&mut self) -> Result<()> {
        const ASSERTIONS: [(&str, Look); 4] = [
            (r"\A", Look::Start),
            (r"\z", Look::End),
            (r"\b", Look::WordAscii),
            (r"\B", Look::WordAsciiNegate),
        ];

        if let Some((_, look)) = ASSERTIONS.into_iter().find(|(escape, _)| self.eat(escape)) {
            self.push_look(look);
        } else if self.eat(r"\Q") {
            let quoted = self.read_until(r"\E").unwrap_or_else(|| mem::take(&mut self.rest));
            quoted.chars().try_for_each(|ch| self.push_literal(ch.into()))?;
        } else if let Some(class) = self.parse_class_escape()? {
            self.push_class(class);
        } else {
            let code_point = self.parse_escaped_char()?;
            self.push_literal(code_point)?;
        }

        Ok(())
    }

    /// Parses an escape sequence that stands for one code point.
    fn parse_escaped_char(&mut self) -> Result<u32> {
        let start = self.rest;
        self.eat("\\");

        let code_point = match self.next_char() {
            None => return Err(ErrorKind::TrailingBackslash.at("")),
            Some('a') => Some(0x07),
            Some('t') => Some(0x09),
            Some('n') => Some(0x0a),
            Some('v') => Some(0x0b),
            Some('f') => Some(0x0c),
            Some('r') => Some(0x0d),
            Some('x') => self.parse_hex(),
            Some(first @ '0'..='7') => {
                let more_digits = self.rest.chars().take(2).take_while(|ch| ch.is_digit(8)).count();
                self.rest = &self.rest[more_digits..];

                let is_backreference = first != '0' && more_digits == 0;
                u32::from_str_radix(&start[1..2 + more_digits], 8)
                    .ok()
                    .filter(|_| !is_backreference)
            }
            Some(ch) => (ch.is_ascii() && !ch.is_ascii_alphanumeric()).then_some(ch.into()),
        };

        code_point.ok_or_else(|| self.error_since(start, ErrorKind::InvalidEscape))
    }

    /// Parses the two digits or the braces after `\x`.
    fn parse_hex(&mut self) -> Option<u32> {
        if !self.eat("{") {
            let high = self.next_char()?;
            let low = self.next_char()?;
            return Some(high.to_digit(16)? * 16 + low.to_digit(16)?);
        }

        let mut code_point = self.next_char()?.to_digit(16)?;
        while !self.eat("}") {
            code_point = code_point * 16 + self.next_char()?.to_digit(16)?;
            if code_point > char::MAX.into() {
                return None;
            }
        }

        Some(code_point)
    }

    /// Parses a class such as `\d`, `\PL` or `\p{Greek}`, if one is next.
    fn parse_class_escape(&mut self) -> Result<Option<ClassUnicode>> {
        let start = self.rest;
        let &[b'\\', letter, ..] = start.as_bytes() else { return Ok(None) };
        let mut negated = letter.is_ascii_uppercase();

        let class = if self.eat(r"\p") || self.eat(r"\P") {
            let class = if self.eat("{") {
                negated ^= self.eat("^");
                let name = self.read_until("}");
                classes::unicode(name.ok_or_else(|| ErrorKind::InvalidClassRange.at(start))?)
            } else {
                self.next_char().and_then(|name| classes::unicode(&name.to_string()))
            };
            class.ok_or_else(|| self.error_since(start, ErrorKind::InvalidClassRange))?
        } else if let Some(class) = classes::perl(letter.to_ascii_lowercase().into()) {
            self.rest = &start[2..];
            class
        } else {
            return Ok(None);
        };

        let class = self.apply_flags(class)?;
        Ok(Some(if negated { classes::complement(&class) } else { class }))
    }

    /// Parses a class such as `[:alpha:]` or `[:^alpha:]`, if one is next.
    fn parse_posix_class(&mut self) -> Result<Option<ClassUnicode>> {
        let start = self.rest;
        if self.past_posix_classes || !self.eat("[:") {
            return Ok(None);
        }

        let negated = self.eat("^");
        let Some(name) = self.read_until(":]") else {
            self.past_posix_classes = true;
            self.rest = start;
            return Ok(None);
        };
        let class = classes::posix(name)
            .ok_or_else(|| self.error_since(start, ErrorKind::InvalidClassRange))?;

        let class = self.apply_flags(class)?;
        Ok(Some(if negated { classes::complement(&class) } else { class }))
    }

    fn parse_bracketed_class(&mut self) -> Result<()> {
        let class_start = self.rest;
        self.eat("[");
        let negated = self.eat("^");

        // There is at least one member, so a leading `]` is a literal.
        let mut ranges = self.parse_class_member(class_start)?.ranges().to_vec();
        while !self.eat("]") {
            ranges.extend(self.parse_class_member(class_start)?.iter());
        }

        let class = ClassUnicode::new(ranges);
        self.push_class(if negated { classes::complement(&class) } else { class });
        Ok(())
    }

    /// Parses a named class, a range or a single character inside brackets.
    fn parse_class_member(&mut self, class_start: &str) -> Result<ClassUnicode> {
        if let Some(class) = self.parse_posix_class()? {
            return Ok(class);
        }
        if let Some(class) = self.parse_class_escape()? {
            return Ok(class);
        }

        let start = self.rest;
        let first = self.parse_class_char(class_start)?;
        let is_range = !self.rest.starts_with("-]") && self.eat("-");
        let last = if is_range { self.parse_class_char(class_start)? } else { first };
        if last < first {
            return Err(self.error_since(start, ErrorKind::InvalidClassRange));
        }

        self.apply_flags(classes::range(first, last))
    }

    fn parse_class_char(&mut self, class_start: &str) -> Result<u32> {
        if self.rest.starts_with('\\') {
            return self.parse_escaped_char();
        }

        self.next_char().map(u32::from).ok_or_else(|| ErrorKind::MissingBracket.at(class_start))
    }
}
