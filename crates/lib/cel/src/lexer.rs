//! Splits an expression into tokens.
//!
//! See <https://github.com/google/cel-spec/blob/master/doc/langdef.md#syntax>.

use crate::error::Diagnostic;
use crate::value::Val;

const TWO_CHARACTER_SYMBOLS: [&str; 6] = ["==", "!=", "<=", ">=", "&&", "||"];
const ONE_CHARACTER_SYMBOLS: &str = "<>[]{}().,-!?:+*/%";

#[derive(Clone, Debug)]
pub(crate) struct Token<'a> {
    pub(crate) kind: TokenKind,
    pub(crate) text: &'a str,
    /// The byte offset in the source.
    pub(crate) offset: usize,
}

#[derive(Clone, Debug)]
pub(crate) enum TokenKind {
    Identifier,
    /// Punctuation or an operator, including `in`.
    Symbol,
    /// The parser converts numbers, because a sign affects their range.
    Int,
    Uint,
    Double,
    /// A string, bytes, a boolean or `null`.
    Literal(Val),
    End,
}

/// Returns the tokens of `source`, of which the last is `End`. Text that is not a token is skipped
/// and reported in `diagnostics`.
pub(crate) fn tokenize<'a>(source: &'a str, diagnostics: &mut Vec<Diagnostic>) -> Vec<Token<'a>> {
    let mut lexer = Lexer { rest: source, token_error: None };
    let mut tokens = Vec::new();

    while lexer.skip_whitespace_and_comments() {
        let offset = source.len() - lexer.rest.len();
        let kind = lexer.token();
        let text = &source[offset..source.len() - lexer.rest.len()];

        diagnostics.extend(lexer.token_error.take().map(|error| Diagnostic::at(offset, error)));
        match kind {
            Some(kind) => tokens.push(Token { kind, text, offset }),
            None => {
                let message = format!("Syntax error: token recognition error at: '{text}'");
                diagnostics.push(Diagnostic::at(offset, message));
            }
        }
    }

    tokens.push(Token { kind: TokenKind::End, text: "<EOF>", offset: source.len() });
    tokens
}

/// What a quoted literal denotes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Quoted {
    String,
    Bytes,
}

struct Lexer<'a> {
    rest: &'a str,
    /// What is wrong with the current token, although it is well-formed.
    token_error: Option<&'static str>,
}

impl<'a> Lexer<'a> {
    fn next_char(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    /// Consumes `prefix` if the input starts with it.
    fn accept(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    fn take_while(&mut self, predicate: impl Fn(char) -> bool) -> &'a str {
        let length = self.rest.find(|c| !predicate(c)).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest;
        taken
    }

    /// Consumes `prefix` and the digits after it, if there is at least one.
    fn accept_digits(&mut self, prefix: &str, radix: u32) -> bool {
        let is_digit = |c: char| c.is_digit(radix);
        let digits = self.rest.strip_prefix(prefix).filter(|rest| rest.starts_with(is_digit));
        digits.map(|digits| self.rest = digits.trim_start_matches(is_digit)).is_some()
    }

    /// Returns whether any input remains.
    fn skip_whitespace_and_comments(&mut self) -> bool {
        loop {
            self.take_while(|c| c.is_ascii_whitespace());
            if !self.accept("//") {
                return !self.rest.is_empty();
            }
            self.take_while(|c| c != '\n');
        }
    }

    /// Consumes one token. On failure, it consumes up to and including the offending character.
    fn token(&mut self) -> Option<TokenKind> {
        if let Some(number) = self.number() {
            return Some(number);
        }

        let word = self.take_while(|c| c.is_ascii_alphanumeric() || c == '_');
        let is_prefix = ["", "r", "b", "br"].iter().any(|p| word.eq_ignore_ascii_case(p));
        if is_prefix && self.rest.starts_with(['"', '\'']) {
            return self.quoted(word).map(TokenKind::Literal);
        }

        Some(match word {
            "" => return self.symbol(),
            "true" => TokenKind::Literal(Val::Bool(true)),
            "false" => TokenKind::Literal(Val::Bool(false)),
            "null" => TokenKind::Literal(Val::Null),
            "in" => TokenKind::Symbol,
            _ => TokenKind::Identifier,
        })
    }

    fn symbol(&mut self) -> Option<TokenKind> {
        if TWO_CHARACTER_SYMBOLS.iter().any(|symbol| self.accept(symbol)) {
            return Some(TokenKind::Symbol);
        }

        match self.next_char()? {
            // Kubernetes does not enable quoted field names.
            '`' => {
                self.take_while(|c| c.is_ascii_alphanumeric() || "_.-/ ".contains(c));
                self.next_char().filter(|c| *c == '`')?;
                self.token_error = Some("unsupported syntax: '`'");
                Some(TokenKind::Identifier)
            }
            '=' | '&' | '|' => self.next_char().and(None),
            symbol => ONE_CHARACTER_SYMBOLS.contains(symbol).then_some(TokenKind::Symbol),
        }
    }

    fn number(&mut self) -> Option<TokenKind> {
        if !self.accept_digits("0x", 16) {
            let has_whole_part = self.accept_digits("", 10);
            let has_fraction = self.accept_digits(".", 10);
            if !has_whole_part && !has_fraction {
                return None;
            }

            let markers = ["e", "e+", "e-", "E", "E+", "E-"];
            let has_exponent = markers.iter().any(|marker| self.accept_digits(marker, 10));
            if has_fraction || has_exponent {
                return Some(TokenKind::Double);
            }
        }

        Some(if self.accept("u") || self.accept("U") { TokenKind::Uint } else { TokenKind::Int })
    }

    /// Consumes a string or bytes literal. `prefix` has the letters before its opening quote.
    fn quoted(&mut self, prefix: &str) -> Option<Val> {
        let kind = if prefix.starts_with(['b', 'B']) { Quoted::Bytes } else { Quoted::String };
        let is_raw = prefix.ends_with(['r', 'R']);
        let delimiter = ["'''", "\"\"\"", "'", "\""].into_iter().find(|d| self.accept(d))?;

        let mut content = Vec::new();
        while !self.accept(delimiter) {
            let character = match self.next_char()? {
                '\n' | '\r' if delimiter.len() == 1 => return None,
                '\r' => {
                    self.accept("\n");
                    '\n'
                }
                // In bytes, an escape sequence denotes one byte instead of a code point.
                '\\' if !is_raw && kind == Quoted::Bytes => {
                    content.push(self.escape_sequence(kind)? as u8);
                    continue;
                }
                '\\' if !is_raw => self.escape_sequence(kind)?,
                other => other,
            };
            content.extend(character.encode_utf8(&mut [0; 4]).bytes());
        }

        Some(match kind {
            Quoted::Bytes => Val::Bytes(content.into()),
            Quoted::String => Val::text(&String::from_utf8_lossy(&content)),
        })
    }

    /// Consumes what follows a backslash.
    fn escape_sequence(&mut self, kind: Quoted) -> Option<char> {
        if kind == Quoted::Bytes && self.rest.starts_with(['u', 'U']) {
            self.token_error = Some("unable to unescape string");
        }
        if self.rest.starts_with(['0', '1', '2', '3']) {
            return self.code_point(3, 8);
        }

        Some(match self.next_char()? {
            'a' => '\x07',
            'b' => '\x08',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\x0b',
            'x' | 'X' => self.code_point(2, 16)?,
            'u' => self.code_point(4, 16)?,
            'U' => self.code_point(8, 16)?,
            punctuation @ ('\\' | '\'' | '"' | '`' | '?') => punctuation,
            _ => return None,
        })
    }

    fn code_point(&mut self, digit_count: usize, radix: u32) -> Option<char> {
        let mut code = 0;
        for _ in 0..digit_count {
            code = code * radix + self.next_char()?.to_digit(radix)?;
        }

        char::from_u32(code).or_else(|| {
            self.token_error = Some("invalid unicode code point");
            Some(char::REPLACEMENT_CHARACTER)
        })
    }
}
