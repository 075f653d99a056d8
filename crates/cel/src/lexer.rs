//! The CEL lexer.

use crate::{Result, Val, fail};

/// A literal, an identifier or a punctuation token.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Token {
    Literal(Box<Val>),
    Ident(String),
    /// An operator, bracket or other punctuation.
    Punct(&'static str),
}

/// Longer tokens come first, so that the longest match wins.
const PUNCTUATION: [&str; 27] = [
    "||", "&&", "<=", ">=", "==", "!=", ".?", "[?", "<", ">", "+", "-", "*", "/", "%", "!", "?",
    ":", "(", ")", "[", "]", "{", "}", ",", ".", "=",
];

/// Splits an expression into tokens, each with its byte offset.
pub(super) fn tokenize(text: &str) -> Result<Vec<(usize, Token)>> {
    Lexer { text, pos: 0 }.lex_all()
}

struct Lexer<'a> {
    text: &'a str,
    pos: usize,
}

impl Lexer<'_> {
    fn lex_all(mut self) -> Result<Vec<(usize, Token)>> {
        let mut tokens = Vec::new();
        loop {
            let rest = &self.text[self.pos..];
            let whitespace_len = rest.len() - rest.trim_start().len();
            self.pos += whitespace_len;

            let rest = &self.text[self.pos..];
            if rest.starts_with("//") {
                self.pos += rest.find('\n').unwrap_or(rest.len());
                continue;
            }

            let Some(first) = rest.chars().next() else { return Ok(tokens) };
            let start = self.pos;
            let token = if let Some(string_token) = self.lex_string()? {
                string_token
            } else if first.is_ascii_digit()
                || (first == '.' && rest[1..].starts_with(|c: char| c.is_ascii_digit()))
            {
                self.lex_number()?
            } else if first.is_ascii_alphabetic() || first == '_' {
                let word = |c: char| !c.is_ascii_alphanumeric() && c != '_';
                let word = &rest[..rest.find(word).unwrap_or(rest.len())];
                self.pos += word.len();

                match word {
                    "true" | "false" => Token::Literal(Val::Bool(word == "true").into()),
                    "null" => Token::Literal(Val::Null.into()),
                    "in" => Token::Punct("in"),
                    _ => Token::Ident(word.to_owned()),
                }
            } else if let Some(punct) = PUNCTUATION.iter().find(|punct| rest.starts_with(**punct)) {
                self.pos += punct.len();
                Token::Punct(punct)
            } else {
                let message = format!("Syntax error: token recognition error at: '{first}'");
                return error_at(self.text, start, &message);
            };

            tokens.push((start, token));
        }
    }

    fn lex_number(&mut self) -> Result<Token> {
        let rest = &self.text[self.pos..];
        let start = self.pos;
        let bytes = rest.as_bytes();
        let is_hex = rest.starts_with("0x") || rest.starts_with("0X");
        let mut end = if is_hex { 2 } else { 0 };
        let mut is_integer = true;

        while let Some(byte) = bytes.get(end) {
            let after_exponent = !is_hex && end > 0 && matches!(bytes[end - 1], b'e' | b'E');
            match byte {
                b'0'..=b'9' => {}
                b'a'..=b'f' | b'A'..=b'F' if is_hex => {}
                // The dot in `1.size()` does not start a fraction.
                b'.' if !is_hex
                    && is_integer
                    && bytes.get(end + 1).is_some_and(u8::is_ascii_digit) =>
                {
                    is_integer = false;
                }
                b'e' | b'E' if !is_hex && !after_exponent => is_integer = false,
                b'+' | b'-' if after_exponent => {}
                _ => break,
            }

            end += 1;
        }

        let digits = &rest[..end];
        self.pos += end;

        let is_unsigned = is_integer && matches!(bytes.get(end), Some(b'u' | b'U'));
        let (digits, radix) = if is_hex { (&digits[2..], 16) } else { (digits, 10) };
        let val = if is_unsigned {
            self.pos += 1;
            u64::from_str_radix(digits, radix).ok().map(Val::Uint)
        } else if is_integer {
            // `i64::MIN` has no positive form, so the parser consumes the `-` in front of it.
            match u64::from_str_radix(digits, radix) {
                Ok(n) if n == 1 << 63 => Some(Val::Int(i64::MIN)),
                n => n.ok().and_then(|n| i64::try_from(n).ok()).map(Val::Int),
            }
        } else {
            digits.parse().ok().map(Val::Double)
        };

        match val {
            Some(val) => Ok(Token::Literal(val.into())),
            None => error_at(self.text, start, &format!("invalid number literal: {digits}")),
        }
    }

    /// Lexes a string or bytes literal, if one starts at the current position.
    fn lex_string(&mut self) -> Result<Option<Token>> {
        let rest = &self.text[self.pos..];

        // This runs for every token, so look only as far as a two-letter prefix and the quote.
        let quote = |byte: u8| matches!(byte, b'"' | b'\'');
        let Some(prefix_len) = rest.bytes().take(3).position(quote) else { return Ok(None) };
        let (is_raw, is_bytes) =
            match rest.get(..prefix_len).map(str::to_ascii_lowercase).as_deref() {
                Some("") => (false, false),
                Some("r") => (true, false),
                Some("b") => (false, true),
                Some("rb" | "br") => (true, true),
                _ => return Ok(None),
            };

        let Some(quote) = rest[prefix_len..].chars().next() else { return Ok(None) };
        let triple_quote = quote.to_string().repeat(3);
        let closing_quote = if rest[prefix_len..].starts_with(&triple_quote) {
            triple_quote
        } else {
            quote.to_string()
        };
        let start = self.pos;
        self.pos += prefix_len + closing_quote.len();

        let mut out: Vec<u8> = Vec::new();
        loop {
            let rest = &self.text[self.pos..];
            if rest.starts_with(&closing_quote) {
                self.pos += closing_quote.len();
                break;
            }

            match rest.chars().next() {
                Some('\\') if !is_raw => self.lex_escape(is_bytes, &mut out)?,
                Some(c) if c != '\n' || closing_quote.len() == 3 => {
                    out.extend(c.encode_utf8(&mut [0; 4]).as_bytes());
                    self.pos += c.len_utf8();
                }
                _ => return error_at(self.text, start, "Syntax error: unterminated string"),
            }
        }

        if is_bytes {
            return Ok(Some(Token::Literal(Val::Bytes(out.into()).into())));
        }

        match String::from_utf8(out) {
            Ok(text) => Ok(Some(Token::Literal(Val::String(text.into()).into()))),
            Err(_) => error_at(self.text, start, "invalid string literal"),
        }
    }

    /// Decodes the escape sequence at the current position into `out`.
    fn lex_escape(&mut self, is_bytes: bool, out: &mut Vec<u8>) -> Result<()> {
        let start = self.pos;
        let rest = &self.text[start + 1..];
        let marker = rest.chars().next().unwrap_or_default();

        let simple_escape = match marker {
            'n' => Some(b'\n'),
            't' => Some(b'\t'),
            'r' => Some(b'\r'),
            'a' => Some(7),
            'b' => Some(8),
            'f' => Some(12),
            'v' => Some(11),
            '\\' | '"' | '\'' | '`' | '?' => u8::try_from(marker).ok(),
            _ => None,
        };

        if let Some(byte) = simple_escape {
            out.push(byte);
            self.pos += 2;
            return Ok(());
        }

        // Numeric escapes: `\xHH`, `\uHHHH`, `\UHHHHHHHH` and octal `\OOO`, whose first digit is
        // the marker.
        let (marker_len, digit_count, radix) = match marker {
            'x' | 'X' => (1, 2, 16),
            'u' => (1, 4, 16),
            'U' => (1, 8, 16),
            '0'..='3' => (0, 3, 8),
            _ => (0, 0, 0),
        };

        let code = rest.get(marker_len..marker_len + digit_count).filter(|_| digit_count > 0);
        let code = code.and_then(|code| u32::from_str_radix(code, radix).ok());
        match (code, code.and_then(char::from_u32)) {
            (Some(code), _) if is_bytes && digit_count < 4 => out.extend(u8::try_from(code).ok()),
            (_, Some(c)) => out.extend(c.encode_utf8(&mut [0; 4]).as_bytes()),
            _ => return error_at(self.text, start, "Syntax error: invalid escape sequence"),
        }

        self.pos += 1 + marker_len + digit_count;
        Ok(())
    }
}

/// Returns an error in cel-go's format: the position, such as `<input>:1:5`, then the source line
/// with a caret.
pub(crate) fn error_at<T>(text: &str, offset: usize, message: &str) -> Result<T> {
    let before = &text[..offset.min(text.len())];
    let line = before.matches('\n').count() + 1;
    let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    let source_line = text.lines().nth(line - 1).unwrap_or_default();
    let dots = ".".repeat(column - 1);

    fail(format!("ERROR: <input>:{line}:{column}: {message}\n | {source_line}\n | {dots}^"))
}
