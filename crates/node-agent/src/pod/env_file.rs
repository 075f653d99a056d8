//! Parses the env files referenced by `fileKeyRef` (KEP-3721). The syntax is a strict subset of the
//! shell's: `NAME='value'`.

/// A syntax error in an env file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid environment variable format at line {line}: {problem}")]
pub struct EnvFileError {
    line: usize,
    problem: &'static str,
}

/// Returns the first value of `key` in an env file, or `None` if it is not defined.
///
/// # Errors
/// If a line before the match is malformed. The messages match upstream.
pub fn lookup(text: &str, key: &str) -> Result<Option<String>, EnvFileError> {
    let syntax_error = |line, problem| Err(EnvFileError { line, problem });
    let mut lines = (1..).zip(text.lines());

    while let Some((start_line, line)) = lines.next() {
        let line = line.trim_start_matches(is_blank);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let Some((name, rest)) = line.split_once('=') else {
            return syntax_error(start_line, "missing '='");
        };
        if name.trim_end_matches(is_blank).is_empty() {
            return syntax_error(start_line, "empty variable name");
        }
        if name.ends_with(is_blank) {
            return syntax_error(start_line, "whitespace before '=' is not allowed");
        }

        let mut value = String::new();
        // A quoted value may span several lines.
        if let Some(mut rest) = rest.strip_prefix('\'') {
            let mut current_line = start_line;
            let after = loop {
                if let Some((end, after)) = rest.split_once('\'') {
                    value.push_str(end);
                    break after;
                }

                value.extend([rest, "\n"]);
                let Some(next) = lines.next() else {
                    return syntax_error(start_line, "unclosed single quote");
                };

                (current_line, rest) = next;
            };

            if !is_end_of_line(after) {
                return syntax_error(current_line, "unexpected content after closing quote");
            }
        } else if !rest.starts_with(is_blank) {
            return syntax_error(start_line, "value must be enclosed in single quotes");
        } else if !is_end_of_line(rest) {
            return syntax_error(start_line, "unexpected content after whitespace following '='");
        }

        if name == key {
            return Ok(Some(value));
        }
    }

    Ok(None)
}

fn is_blank(c: char) -> bool {
    c == ' ' || c == '\t'
}

/// Returns whether the rest of a line is blank or a comment preceded by whitespace.
fn is_end_of_line(rest: &str) -> bool {
    let text = rest.trim_start_matches(is_blank);
    text.is_empty() || (text.len() < rest.len() && text.starts_with('#'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_follow_shell_quoting() {
        let file = "# for the app\n\n  A='1 # $HOME'  # one\nB=\t# none\nC='x\ny'\r\nA='again'\n";
        let read = |key| lookup(file, key).unwrap();
        assert_eq!(read("A").as_deref(), Some("1 # $HOME"));
        assert_eq!(read("B").as_deref(), Some(""));
        assert_eq!(read("C").as_deref(), Some("x\ny"));
        assert_eq!(read("D"), None);
    }

    #[test]
    fn malformed_lines_are_rejected_with_line_number() {
        for (line, problem) in [
            ("A", "missing '='"),
            ("='x'", "empty variable name"),
            ("A ='x'", "whitespace before '=' is not allowed"),
            ("A=x", "value must be enclosed in single quotes"),
            ("A= 'x'", "unexpected content after whitespace following '='"),
            ("A='x'#y", "unexpected content after closing quote"),
            ("A='x", "unclosed single quote"),
        ] {
            let error = lookup(&format!("Z='1'\n{line}"), "A").unwrap_err().to_string();
            assert_eq!(error, format!("invalid environment variable format at line 2: {problem}"));
        }
    }
}
