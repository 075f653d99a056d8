//! kubectl-style table output and the `-o jsonpath` template renderer.

use anyhow::bail;
use apimachinery::jsonpath::JsonPath;
use apimachinery::value::Value;

/// Number of spaces between columns.
const COLUMN_GAP: usize = 3;

/// Minimum column width, including the gap.
const MIN_COLUMN_WIDTH: usize = 6;

/// A table printer. It remembers column widths, so that rows printed later stay aligned.
#[derive(Debug, Default)]
pub struct Table {
    widths: Vec<usize>,
}

impl Table {
    /// Formats rows as aligned lines.
    pub fn format_rows(&mut self, rows: &[Vec<String>]) -> String {
        for row in rows {
            for (i, cell) in row.iter().enumerate() {
                if self.widths.len() <= i {
                    self.widths.push(MIN_COLUMN_WIDTH);
                }
                self.widths[i] = self.widths[i].max(first_line(cell).chars().count() + COLUMN_GAP);
            }
        }

        let mut out = String::new();
        for row in rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&self.widths) {
                let cell = first_line(cell);
                line.push_str(&cell);
                line.extend(std::iter::repeat_n(' ', width - cell.chars().count()));
            }

            out.push_str(line.trim_end());
            out.push('\n');
        }

        out
    }
}

/// Truncates a cell at its first line break, and escapes control characters.
fn first_line(cell: &str) -> String {
    match cell.find(['\n', '\r', '\u{c}']) {
        Some(index) => format!("{}...", escape_terminal(&cell[..index])),
        None => escape_terminal(cell),
    }
}

/// Makes control characters other than tabs and newlines visible, so that text from another user
/// cannot control the terminal (CVE-2021-25743). Upstream: `printers.EscapeTerminal`.
pub fn escape_terminal(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\u{1b}' => escaped.push_str("^["),
            '\t' | '\n' => escaped.push(character),
            _ if character.is_control() => escaped.extend(character.escape_default()),
            _ => escaped.push(character),
        }
    }

    escaped
}

/// Renders a template such as `{.metadata.name}{"\n"}` or `{range .items[*]}{.metadata.name} {end}`.
pub(crate) fn render_jsonpath(text: &str, value: &Value) -> anyhow::Result<String> {
    let mut out = String::new();
    let rest = render(text, value, &mut out)?;
    if !rest.is_empty() {
        bail!("jsonpath: {{end}} without {{range}} in {text:?}");
    }

    Ok(out)
}

/// Renders up to `{end}` or the end of the text, and returns the rest. The result is empty only if
/// there was no `{end}`, so a single space stands for an `{end}` with nothing after it.
fn render<'a>(mut text: &'a str, value: &Value, out: &mut String) -> anyhow::Result<&'a str> {
    while let Some(open) = text.find('{') {
        out.push_str(&text[..open]);
        let Some(close) = closing_brace(&text[open..]) else {
            bail!("jsonpath: unclosed action in {text:?}");
        };

        let action = text[open + 1..open + close].trim();
        text = &text[open + close + 1..];

        if action == "end" {
            return Ok(if text.is_empty() { " " } else { text });
        }

        if let Some(path) = action.strip_prefix("range ") {
            text = render_range(path.trim(), text, value, out)?;
        } else if let Some(quoted) = action.strip_prefix(['"', '\'']) {
            let inner = &quoted[..quoted.len().saturating_sub(1)];
            out.push_str(&inner.replace("\\n", "\n").replace("\\t", "\t"));
        } else {
            let matches: Vec<String> = find(action, value)?.into_iter().map(plain_text).collect();
            out.push_str(&matches.join(" "));
        }
    }

    out.push_str(text);
    Ok("")
}

/// Renders `body` for each match of `path`, and returns the text after the matching `{end}`.
fn render_range<'a>(
    path: &str,
    body: &'a str,
    value: &Value,
    out: &mut String,
) -> anyhow::Result<&'a str> {
    // Render once into a scratch buffer to find the matching `{end}`, even if the range is empty.
    let after = render(body, &Value::Null, &mut String::new())?;
    if after.is_empty() {
        bail!("jsonpath: {{range}} without {{end}}");
    }
    for item in find(path, value)? {
        render(body, item, out)?;
    }

    Ok(if after == " " { "" } else { after })
}

fn find<'a>(path: &str, value: &'a Value) -> anyhow::Result<Vec<&'a Value>> {
    let path = path.strip_prefix('@').unwrap_or(path);
    if path.is_empty() {
        return Ok(vec![value]);
    }

    let parsed = JsonPath::parse(path)?;
    Ok(parsed.find(value))
}

fn plain_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Returns the index of the brace that closes the one at the start of `text`, skipping quoted text.
fn closing_brace(text: &str) -> Option<usize> {
    let mut quote = None;
    for (i, c) in text.char_indices() {
        match (quote, c) {
            (Some(q), c) if c == q => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'') => quote = Some(c),
            (None, '}') => return Some(i),
            _ => {}
        }
    }

    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_stay_aligned_across_calls() {
        let row = |cells: &[&str]| cells.iter().map(ToString::to_string).collect::<Vec<_>>();
        let mut table = Table::default();
        let text = table.format_rows(&[row(&["NAME", "A"]), row(&["web-0", "two\nlines"])]);
        assert_eq!(text, "NAME    A\nweb-0   two...\n");
        assert_eq!(table.format_rows(&[row(&["a", "b"])]), "a       b\n");
    }

    #[test]
    fn table_cells_cannot_control_the_terminal() {
        let text = Table::default().format_rows(&[vec!["a\u{1b}[2J\u{9b}b\u{8}".to_owned()]]);
        assert_eq!(text, "a^[[2J\\u{9b}b\\u{8}\n");
    }

    #[test]
    fn jsonpath_templates_match_kubectl() {
        let text = r#"{"items":[{"metadata":{"name":"a"},"n":1},{"metadata":{"name":"b"},"n":2}]}"#;
        let value = apimachinery::codec::json::parse(text.as_bytes()).unwrap();
        for (given, want) in [
            ("{.items[0].metadata.name}", "a"),
            ("{.items[*].n}", "1 2"),
            ("n={.items[1].n};", "n=2;"),
            (r#"{range .items[*]}{.metadata.name}{"\n"}{end}"#, "a\nb\n"),
            ("{range .items[*]}{@.n},{end}!", "1,2,!"),
            ("{range .nothing[*]}x{end}", ""),
            ("{.missing}", ""),
        ] {
            assert_eq!(render_jsonpath(given, &value).unwrap(), want, "{given}");
        }

        for bad in ["{.a", "{range .items[*]}x", "x{end}y"] {
            assert!(render_jsonpath(bad, &value).is_err(), "{bad}");
        }
    }
}
