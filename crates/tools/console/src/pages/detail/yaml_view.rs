//! The YAML tab.

use maud::{Markup, html};

use crate::object::{Object, to_yaml};
use crate::widgets::copy_button;

/// A longer document is one text node, without line numbers and colors.
const MAX_HIGHLIGHTED_LINES: usize = 3000;

pub(super) fn render(object: &Object) -> Markup {
    let yaml = to_yaml(&apimachinery::codec::json::parse(&object.json).unwrap_or_default());

    html! {
        section.card.yaml {
            pre tabindex="0" aria-label="YAML" {
                @if yaml.lines().count() > MAX_HIGHLIGHTED_LINES { (yaml) }
                @else {
                    @for line in yaml.split_inclusive('\n') { span.line { (highlight(line)) } }
                }
            }
            (copy_button())
        }
    }
}

/// Marks the first word of a line as a key, if it ends with a colon.
fn highlight(line: &str) -> Markup {
    let content = line.trim_start_matches([' ', '-']);
    let indent = &line[..line.len() - content.len()];
    let word = content.split([' ', '\n']).next().unwrap_or_default();
    let key = word.strip_suffix(':').unwrap_or_default();

    html! { (indent) span.key { (key) } (&content[key.len()..]) }
}
