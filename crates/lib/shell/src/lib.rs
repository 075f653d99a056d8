//! Shell commands that messages tell the user to run.
//!
//! An administrator may paste a command that was built from a tenant's object. [`command!`] builds
//! a [`Command`] from a literal template, and quotes every value that it inserts.

use std::fmt;

/// Maximum length of a value, in bytes.
const MAX_VALUE_BYTES: usize = 4096;

/// Stands for a value that cannot be printed safely.
const PLACEHOLDER: &str = "VALUE";

/// Builds a [`Command`], as in `command!("kubectl delete -n {} role/{}", namespace, name)`.
///
/// Each `{}` takes an [`Argument`]. The template must not put quotes around it. `{name}` does not
/// compile, because it would insert a variable without quoting it.
#[macro_export]
macro_rules! command {
    ($template:literal $(, $argument:expr)* $(,)?) => {
        // `format_args!` captures no variables for a template that comes from another macro.
        $crate::Command::from_template(format_args!(
            concat!($template)
            $(, $crate::Argument::to_shell(&$argument))*
        ))
    };
}

/// A command line for a POSIX shell, or a part of one. Words in capitals are placeholders.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command(String);

impl Command {
    #[doc(hidden)]
    pub fn from_template(text: fmt::Arguments<'_>) -> Self {
        Self(text.to_string())
    }

    /// Returns the text to paste.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the command for use inside a sentence: in single quotes, unless it has quotes of
    /// its own. If the user copied the outer quotes too, they would cancel the inner ones.
    pub fn in_sentence(&self) -> String {
        if self.0.contains(['\'', '"', '\\']) { self.0.clone() } else { format!("'{self}'") }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A value that [`command!`] can insert.
pub trait Argument {
    /// Returns text in which the shell expands nothing that came from the value.
    fn to_shell(&self) -> String;
}

/// A value that would act as a flag, or that a terminal would interpret, becomes a placeholder.
impl Argument for str {
    fn to_shell(&self) -> String {
        let reorders_text = |c| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        let is_safe = !self.starts_with('-')
            && !self.contains(char::is_control)
            && !self.contains(reorders_text)
            && self.len() <= MAX_VALUE_BYTES;

        match shlex::try_quote(self) {
            Ok(quoted) if is_safe => quoted.into_owned(),
            _ => PLACEHOLDER.to_owned(),
        }
    }
}

impl Argument for String {
    fn to_shell(&self) -> String {
        self.as_str().to_shell()
    }
}

impl Argument for i64 {
    fn to_shell(&self) -> String {
        self.to_string()
    }
}

/// A command is already quoted, so that commands can be built from parts.
impl Argument for Command {
    fn to_shell(&self) -> String {
        self.0.clone()
    }
}

impl<T: Argument + ?Sized> Argument for &T {
    fn to_shell(&self) -> String {
        T::to_shell(self)
    }
}

#[cfg(test)]
mod tests {
    use std::process;

    const HOSTILE_VALUES: [&str; 9] =
        ["a; echo b", "$(echo b)", "`echo b`", "it's", "a\"b", "a\\", "*", "~", "$HOME"];

    fn output_of(script: &str) -> String {
        let output = process::Command::new("sh").args(["-c", script]).output().expect("sh runs");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    #[test]
    fn shell_passes_each_value_as_one_unchanged_argument() {
        for value in HOSTILE_VALUES {
            let command = command!("{} {} role/{}", command!("printf '<%s>'"), value, value);
            assert_eq!(output_of(command.as_str()), format!("<{value}><role/{value}>"));
        }
    }

    #[test]
    fn quotes_of_a_sentence_do_not_cancel_those_of_a_value() {
        assert_eq!(command!("kubectl get {}", "pod/a").in_sentence(), "'kubectl get pod/a'");

        for value in HOSTILE_VALUES {
            assert_eq!(output_of(&command!("printf %s {}", value).in_sentence()), value);
        }
    }

    #[test]
    fn flags_and_terminal_controls_become_a_placeholder() {
        for value in ["--server=https://example.com", "a\nb", "\u{1b}[2J", "a\u{202e}b"] {
            assert_eq!(command!("kubectl get {}", value).as_str(), "kubectl get VALUE");
        }
    }
}
