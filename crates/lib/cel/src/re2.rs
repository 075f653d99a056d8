//! Regular expressions with the syntax and semantics of Go's `regexp` package, as used by CRD
//! schemas and CEL.
//!
//! The `regex` crate has a different syntax, so patterns are parsed here and only executed by
//! `regex-automata`. See <https://pkg.go.dev/regexp/syntax>.

mod alphabet;
mod classes;
mod parser;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock, PoisonError, RwLock};

use regex_automata::meta;
use regex_syntax::hir::{Class, Hir};

use alphabet::Alphabet;

/// Maximum size of the automaton of one pattern.
const MAX_AUTOMATON_BYTES: usize = 4 << 20;

/// Maximum size of the DFA that a search builds as it goes.
const MAX_LAZY_DFA_BYTES: usize = 128 << 10;

/// Capacity of the cache of compiled patterns, which is cleared when it is full.
const MAX_CACHE_BYTES: usize = 64 << 20;

/// Compiling takes about a thousand times as long as matching.
static CACHE: LazyLock<RwLock<Cache>> = LazyLock::new(RwLock::default);

/// The reason why a pattern was rejected, worded like Go's `syntax.Error`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("error parsing regexp: {kind}: `{fragment}`")]
pub struct Error {
    kind: ErrorKind,
    fragment: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum ErrorKind {
    #[error("invalid character class range")]
    InvalidClassRange,
    #[error("invalid escape sequence")]
    InvalidEscape,
    #[error("invalid named capture")]
    InvalidNamedCapture,
    #[error("invalid or unsupported Perl syntax")]
    InvalidFlags,
    #[error("invalid nested repetition operator")]
    NestedRepetition,
    #[error("invalid repeat count")]
    InvalidRepeatCount,
    #[error("missing closing ]")]
    MissingBracket,
    #[error("missing closing )")]
    MissingParenthesis,
    #[error("missing argument to repetition operator")]
    MissingOperand,
    #[error("trailing backslash at end of expression")]
    TrailingBackslash,
    #[error("unexpected )")]
    UnexpectedParenthesis,
    #[error("expression nests too deeply")]
    TooDeep,
    #[error("expression too large")]
    TooLarge,
}

impl ErrorKind {
    fn at(self, fragment: &str) -> Error {
        Error { kind: self, fragment: fragment.to_owned() }
    }
}

/// Compiles a pattern like Go's `regexp.Compile`, or returns the cached result.
///
/// # Errors
///
/// Fails if the pattern is invalid, too large or nested too deeply.
pub fn compile(pattern: &str) -> Result<Arc<Regex>, Error> {
    if let Some(cached) = CACHE.read().unwrap_or_else(PoisonError::into_inner).results.get(pattern)
    {
        return cached.clone();
    }

    let result = Regex::new(pattern).map(Arc::new);
    CACHE.write().unwrap_or_else(PoisonError::into_inner).insert(pattern, result.clone());

    result
}

#[derive(Default)]
struct Cache {
    results: HashMap<String, Result<Arc<Regex>, Error>>,
    bytes: usize,
}

impl Cache {
    fn insert(&mut self, pattern: &str, result: Result<Arc<Regex>, Error>) {
        let result_bytes = match &result {
            Ok(regex) => regex.memory_usage(),
            Err(error) => error.fragment.len(),
        };
        let entry_bytes = size_of::<(String, Error)>() + pattern.len() + result_bytes;
        if self.bytes + entry_bytes > MAX_CACHE_BYTES {
            *self = Self::default();
        }

        self.bytes += entry_bytes;
        self.results.insert(pattern.to_owned(), result);
    }
}

/// A compiled regular expression.
#[derive(Debug)]
pub struct Regex {
    engine: meta::Regex,
    /// The encoding in which `engine` reads text. `None` stands for UTF-8.
    alphabet: Option<Alphabet>,
}

impl Regex {
    fn new(pattern: &str) -> Result<Self, Error> {
        let parsed = parser::parse(pattern)?;
        let alphabet = Alphabet::new(&parsed.classes);
        let encode = |class| match &alphabet {
            Some(alphabet) => Class::Bytes(alphabet.encode_class(&class)),
            None => Class::Unicode(class),
        };
        let classes: Vec<Hir> = parsed.classes.into_iter().map(encode).map(Hir::class).collect();

        // Only the lazy DFA and the PikeVM remain. The other engines cost memory for each pattern.
        let config = meta::Config::new()
            .utf8_empty(alphabet.is_none())
            .nfa_size_limit(Some(MAX_AUTOMATON_BYTES))
            .hybrid_cache_capacity(MAX_LAZY_DFA_BYTES)
            .auto_prefilter(false)
            .backtrack(false)
            .onepass(false)
            .dfa(false);
        let engine = meta::Builder::new()
            .configure(config)
            .build_from_hir(&parsed.root.to_hir(&classes))
            .map_err(|_| ErrorKind::TooLarge.at(pattern))?;

        Ok(Self { engine, alphabet })
    }

    /// Reports whether `text` contains a match. Go: `MatchString`.
    pub fn is_match(&self, text: &str) -> bool {
        self.engine.is_match(&*self.encode(text))
    }

    /// Returns the leftmost match. Go: `FindString`.
    pub fn find<'t>(&self, text: &'t str) -> Option<&'t str> {
        self.find_all(text).next()
    }

    /// Returns all successive matches, except empty ones that directly follow another match.
    /// Go: `FindAllString`.
    ///
    /// As in Go, each match can take time linear in the length of the remaining text.
    pub fn find_all<'t>(&self, text: &'t str) -> impl Iterator<Item = &'t str> {
        let encoded = self.encode(text);
        let mut previous_end = None;
        let mut rest = text;

        std::iter::from_fn(move || {
            let search = |start: usize| {
                self.engine.find(regex_automata::Input::new(&*encoded).range(start..))
            };
            let start = previous_end.unwrap_or(0);
            let mut found = search(start)?;
            if previous_end == Some(found.end()) {
                found = search(start + 1)?;
            }
            previous_end = Some(found.end());

            rest = &rest[self.decoded_len(rest, found.start() - start)..];
            let (matched, after) = rest.split_at(self.decoded_len(rest, found.len()));
            rest = after;

            Some(matched)
        })
    }

    fn encode<'t>(&self, text: &'t str) -> Cow<'t, [u8]> {
        match &self.alphabet {
            Some(alphabet) if !text.is_ascii() => {
                text.chars().map(|ch| alphabet.encode(ch)).collect()
            }
            _ => Cow::Borrowed(text.as_bytes()),
        }
    }

    /// Returns the length of the prefix of `text` whose encoding has `encoded_len` bytes.
    fn decoded_len(&self, text: &str, encoded_len: usize) -> usize {
        match self.alphabet {
            Some(_) => text.chars().take(encoded_len).map(char::len_utf8).sum(),
            None => encoded_len,
        }
    }

    /// Estimates the heap usage in bytes, including the scratch space of one search.
    fn memory_usage(&self) -> usize {
        let alphabet_bytes = self.alphabet.as_ref().map_or(0, Alphabet::memory_usage);
        2 * self.engine.memory_usage() + MAX_LAZY_DFA_BYTES + alphabet_bytes
    }
}
