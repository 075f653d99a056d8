//! Text to words and signs.

use crate::parser::at;
use crate::{Result, Val};

/// A word, a sign or a value as it is written.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Token {
    Value(Box<Val>),
    Name(String),
    /// An operator, a bracket or another sign.
    Sign(&'static str),
}

/// Longer ones first.
const SIGNS: [&str; 27] = [
    "||", "&&", "<=", ">=", "==", "!=", ".?", "[?", "<", ">", "+", "-", "*", "/", "%", "!", "?",
    ":", "(", ")", "[", "]", "{", "}", ",", ".", "=",
];

/// What a text consists of, and where each part stands.
pub(super) fn tokens(text: &str) -> Result<Vec<(usize, Token)>> {
    Lexer { text, at: 0 }.all()
}

struct Lexer<'a> {
    text: &'a str,
    at: usize,
}

impl Lexer<'_> {
    fn all(mut self) -> Result<Vec<(usize, Token)>> {
        let mut tokens = Vec::new();
        loop {
            let rest = &self.text[self.at..];
            let blank = rest.len() - rest.trim_start().len();
            self.at += blank;
            let rest = &self.text[self.at..];
            if rest.starts_with("//") {
                self.at += rest.find('\n').unwrap_or(rest.len());
                continue;
            }
            let Some(first) = rest.chars().next() else { return Ok(tokens) };
            let begun = self.at;
            let token = if let Some(text) = self.string()? {
                text
            } else if first.is_ascii_digit()
                || (first == '.' && rest[1..].starts_with(|c: char| c.is_ascii_digit()))
            {
                self.number()?
            } else if first.is_ascii_alphabetic() || first == '_' {
                let word = |c: char| !c.is_ascii_alphanumeric() && c != '_';
                let word = &rest[..rest.find(word).unwrap_or(rest.len())];
                self.at += word.len();
                match word {
                    "true" | "false" => Token::Value(Val::Bool(word == "true").into()),
                    "null" => Token::Value(Val::Null.into()),
                    "in" => Token::Sign("in"),
                    _ => Token::Name(word.to_owned()),
                }
            } else if let Some(sign) = SIGNS.iter().find(|sign| rest.starts_with(**sign)) {
                self.at += sign.len();
                Token::Sign(sign)
            } else {
                let why = format!("Syntax error: token recognition error at: '{first}'");
                return at(self.text, begun, &why);
            };
            tokens.push((begun, token));
        }
    }

    fn number(&mut self) -> Result<Token> {
        let rest = &self.text[self.at..];
        let begun = self.at;
        let bytes = rest.as_bytes();
        let hex = rest.starts_with("0x") || rest.starts_with("0X");
        let mut end = if hex { 2 } else { 0 };
        let mut whole = true;
        while let Some(byte) = bytes.get(end) {
            let after_exponent = !hex && end > 0 && matches!(bytes[end - 1], b'e' | b'E');
            match byte {
                b'0'..=b'9' => {}
                b'a'..=b'f' | b'A'..=b'F' if hex => {}
                // `1.size()` is no number with a fraction.
                b'.' if !hex && whole && bytes.get(end + 1).is_some_and(u8::is_ascii_digit) => {
                    whole = false;
                }
                b'e' | b'E' if !hex && !after_exponent => whole = false,
                b'+' | b'-' if after_exponent => {}
                _ => break,
            }
            end += 1;
        }
        let digits = &rest[..end];
        self.at += end;
        let unsigned = whole && matches!(bytes.get(end), Some(b'u' | b'U'));
        let (digits, radix) = if hex { (&digits[2..], 16) } else { (digits, 10) };
        let val = if unsigned {
            self.at += 1;
            u64::from_str_radix(digits, radix).ok().map(Val::Uint)
        } else if whole {
            // The least integer has no positive form: `-` before it is taken in by the parser.
            match u64::from_str_radix(digits, radix) {
                Ok(n) if n == 1 << 63 => Some(Val::Int(i64::MIN)),
                n => n.ok().and_then(|n| i64::try_from(n).ok()).map(Val::Int),
            }
        } else {
            digits.parse().ok().map(Val::Double)
        };
        match val {
            Some(val) => Ok(Token::Value(val.into())),
            None => at(self.text, begun, &format!("invalid number literal: {digits}")),
        }
    }

    /// A string or bytes literal, if one begins here.
    fn string(&mut self) -> Result<Option<Token>> {
        let rest = &self.text[self.at..];
        // Two letters may stand before the quote, and no more is looked at: this is asked of every token.
        let quote = |byte: u8| matches!(byte, b'"' | b'\'');
        let Some(prefix) = rest.bytes().take(3).position(quote) else { return Ok(None) };
        let (raw, bytes) = match rest.get(..prefix).map(str::to_ascii_lowercase).as_deref() {
            Some("") => (false, false),
            Some("r") => (true, false),
            Some("b") => (false, true),
            Some("rb" | "br") => (true, true),
            _ => return Ok(None),
        };
        let Some(quote) = rest[prefix..].chars().next() else { return Ok(None) };
        let triple = quote.to_string().repeat(3);
        let close = if rest[prefix..].starts_with(&triple) { triple } else { quote.to_string() };
        let begun = self.at;
        self.at += prefix + close.len();
        let mut out: Vec<u8> = Vec::new();
        loop {
            let rest = &self.text[self.at..];
            if rest.starts_with(&close) {
                self.at += close.len();
                break;
            }
            match rest.chars().next() {
                Some('\\') if !raw => self.escape(bytes, &mut out)?,
                Some(c) if c != '\n' || close.len() == 3 => {
                    out.extend(c.encode_utf8(&mut [0; 4]).as_bytes());
                    self.at += c.len_utf8();
                }
                _ => return at(self.text, begun, "Syntax error: unterminated string"),
            }
        }
        if bytes {
            return Ok(Some(Token::Value(Val::Bytes(out.into()).into())));
        }
        match String::from_utf8(out) {
            Ok(text) => Ok(Some(Token::Value(Val::Text(text.into()).into()))),
            Err(_) => at(self.text, begun, "invalid string literal"),
        }
    }

    fn escape(&mut self, bytes: bool, out: &mut Vec<u8>) -> Result<()> {
        let begun = self.at;
        let rest = &self.text[begun + 1..];
        let sign = rest.chars().next().unwrap_or_default();
        let simple = match sign {
            'n' => Some(b'\n'),
            't' => Some(b'\t'),
            'r' => Some(b'\r'),
            'a' => Some(7),
            'b' => Some(8),
            'f' => Some(12),
            'v' => Some(11),
            '\\' | '"' | '\'' | '`' | '?' => u8::try_from(sign).ok(),
            _ => None,
        };
        if let Some(byte) = simple {
            out.push(byte);
            self.at += 2;
            return Ok(());
        }
        let (skip, digits, radix) = match sign {
            'x' | 'X' => (1, 2, 16),
            'u' => (1, 4, 16),
            'U' => (1, 8, 16),
            '0'..='3' => (0, 3, 8),
            _ => (0, 0, 0),
        };
        let code = rest.get(skip..skip + digits).filter(|_| digits > 0);
        let code = code.and_then(|code| u32::from_str_radix(code, radix).ok());
        match (code, code.and_then(char::from_u32)) {
            (Some(code), _) if bytes && digits < 4 => out.extend(u8::try_from(code).ok()),
            (_, Some(c)) => out.extend(c.encode_utf8(&mut [0; 4]).as_bytes()),
            _ => return at(self.text, begun, "Syntax error: invalid escape sequence"),
        }
        self.at += 1 + skip + digits;
        Ok(())
    }
}
