//! Compilation and evaluation errors, worded as cel-go words them.

/// Maximum number of diagnostics in one error message.
const MAX_REPORTED_DIAGNOSTICS: usize = 100;

/// Source lines longer than this are not quoted in an error message.
const MAX_SNIPPET_BYTES: usize = 16 << 10;

/// Why an expression cannot be compiled.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompileError {
    /// Syntax or type errors, each with its position and source line.
    #[error("compilation failed: {0}")]
    Invalid(String),
    /// A constant part of the expression fails to evaluate, such as `int('x')`.
    #[error("program instantiation failed: {0}")]
    Instantiation(EvalError),
}

/// Why an evaluation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvalError {
    /// The evaluation exceeded the cost limit. Unlike other errors, `||` and `&&` do not absorb it.
    #[error("operation cancelled: actual cost limit exceeded")]
    CostLimitExceeded,
    /// A dynamically typed operand has a type that the operator does not accept.
    #[error("no such overload")]
    NoSuchOverload,
    /// Like `NoSuchOverload`, with a description of the call.
    #[error("no such overload: {0}")]
    NoSuchOverloadFor(String),
    /// An operation failed, for example because of a missing key or an overflow.
    #[error("{0}")]
    Failed(String),
}

impl EvalError {
    pub(crate) fn failed(message: impl ToString) -> Self {
        Self::Failed(message.to_string())
    }
}

pub(crate) type Result<T, E = EvalError> = std::result::Result<T, E>;

/// Returns an [`EvalError::Failed`].
pub(crate) fn fail<T>(message: impl ToString) -> Result<T> {
    Err(EvalError::failed(message))
}

/// One syntax or type error.
#[derive(Clone, Debug)]
pub(crate) struct Diagnostic {
    /// The byte offset in the source. `None` if the error concerns the whole expression.
    offset: Option<usize>,
    message: String,
}

impl Diagnostic {
    pub(crate) fn at(offset: usize, message: impl ToString) -> Self {
        Self { offset: Some(offset), message: message.to_string() }
    }

    pub(crate) fn without_position(message: impl ToString) -> Self {
        Self { offset: None, message: message.to_string() }
    }

    /// Formats the position and the message, followed by the source line and a caret.
    fn render(&self, source: &str) -> String {
        let Some((before, after)) = self.offset.and_then(|at| source.split_at_checked(at)) else {
            return format!("ERROR: <input>:-1:0: {}", self.message);
        };

        let line_number = before.matches('\n').count() + 1;
        let left = before.rsplit('\n').next().unwrap_or_default();
        let right = after.split('\n').next().unwrap_or_default();
        let column = left.chars().count() + 1;

        let heading = format!("ERROR: <input>:{line_number}:{column}: {}", self.message);
        if source.is_empty() || left.len() + right.len() > MAX_SNIPPET_BYTES {
            return heading;
        }

        // cel-go assumes that characters outside ASCII are two columns wide.
        let dots: String = left.chars().map(|c| if c.is_ascii() { '.' } else { '．' }).collect();
        let caret = if right.starts_with(|c: char| !c.is_ascii()) { '＾' } else { '^' };
        let line = format!("{left}{right}").replace('\t', " ");
        format!("{heading}\n | {line}\n | {dots}{caret}")
    }
}

impl CompileError {
    pub(crate) fn from_diagnostics(source: &str, mut diagnostics: Vec<Diagnostic>) -> Self {
        let omitted = diagnostics.len().saturating_sub(MAX_REPORTED_DIAGNOSTICS);
        diagnostics.truncate(MAX_REPORTED_DIAGNOSTICS);
        diagnostics.sort_by_key(|diagnostic| diagnostic.offset);

        let mut messages: Vec<String> = diagnostics.iter().map(|d| d.render(source)).collect();
        if omitted > 0 {
            messages.push(format!("{omitted} more errors were truncated"));
        }
        Self::Invalid(messages.join("\n"))
    }
}
