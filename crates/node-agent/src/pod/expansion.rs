//! Size-limited expansion of `$(VAR)` references, and the environment that it builds.
//!
//! Upstream: `k8s.io/kubernetes/third_party/forked/golang/expansion`, which has no limit.

use std::collections::BTreeMap;

use super::limits::{LimitError, VARIABLES_MAX, check_count, exec_string_bytes_max};

/// What `execve(2)` needs for a string besides its text: a pointer and a terminating NUL.
const EXEC_STRING_OVERHEAD_BYTES: usize = 9;

/// Work allowed for building an environment, as a multiple of its size limit. This bounds the CPU
/// time for a pod that overwrites the same variables again and again.
const WORK_FACTOR: usize = 4;

/// Work charged for setting a variable, besides its size.
const WORK_PER_VARIABLE_BYTES: usize = 64;

const ENVIRONMENT: &str = "the container's environment";

/// Replaces each `$(NAME)` in `text` with its value. Unknown names stay, and `$$` is a literal `$`.
///
/// Returns `None` as soon as the result would be longer than `limit_bytes`.
pub fn expand<'a>(
    text: &str,
    limit_bytes: usize,
    mut lookup: impl FnMut(&str) -> Option<&'a str>,
) -> Option<String> {
    let mut expanded = String::new();
    let mut append =
        |part: &str| (expanded.len() + part.len() <= limit_bytes).then(|| expanded.push_str(part));

    // Without this, every unclosed `$(` would search the rest of the text again.
    let unclosed_bytes = text.len() - text.rfind(')').map_or(0, |at| at + 1);

    let mut rest = text;
    while let Some((literal, after_dollar)) = rest.split_once('$') {
        append(literal)?;
        rest = after_dollar;

        let reference = rest.strip_prefix('(').filter(|inside| inside.len() > unclosed_bytes);
        if let Some((name, after)) = reference.and_then(|inside| inside.split_once(')')) {
            match lookup(name) {
                Some(value) => append(value)?,
                None => append(&format!("$({name})"))?,
            }
            rest = after;
        } else {
            append("$")?;
            rest = rest.strip_prefix('$').unwrap_or(rest);
        }
    }
    append(rest)?;

    Some(expanded)
}

/// Returns the value of `name` in `variables`, which must be sorted by name.
#[must_use]
pub fn lookup<'a>(variables: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let index = variables.binary_search_by(|(candidate, _)| candidate.as_str().cmp(name)).ok()?;
    Some(&variables[index].1)
}

/// Returns the bytes that a variable takes in `execve(2)`.
#[must_use]
pub fn variable_bytes(name: &str, value: &str) -> usize {
    name.len() + "=".len() + value.len() + EXEC_STRING_OVERHEAD_BYTES
}

/// Expands the words of a command line, which together must fit into a number of bytes.
#[derive(Debug)]
pub struct ArgumentExpander<'a> {
    variables: &'a [(String, String)],
    limit_bytes: usize,
    used_bytes: usize,
}

impl<'a> ArgumentExpander<'a> {
    /// Returns an expander for a process whose environment is `variables`, sorted by name. The
    /// environment counts toward `limit_bytes`, as it does in `execve(2)`.
    #[must_use]
    pub fn for_process(variables: &'a [(String, String)], limit_bytes: usize) -> Self {
        let used_bytes = variables.iter().map(|(name, value)| variable_bytes(name, value)).sum();
        Self { variables, limit_bytes, used_bytes }
    }

    /// Returns an expander that lets `words` grow by at most `growth_bytes`.
    #[must_use]
    pub fn for_growth(
        variables: &'a [(String, String)],
        words: &[String],
        growth_bytes: usize,
    ) -> Self {
        let literal_bytes: usize =
            words.iter().map(|word| word.len() + EXEC_STRING_OVERHEAD_BYTES).sum();
        Self { variables, limit_bytes: literal_bytes + growth_bytes, used_bytes: 0 }
    }

    /// Expands `words` and counts them toward the limit.
    ///
    /// # Errors
    /// Fails if a word is too long for `execve(2)`, or if the limit is exceeded.
    pub fn expand(&mut self, words: &[String]) -> Result<Vec<String>, LimitError> {
        let word_bytes_max = exec_string_bytes_max() - 1;

        let mut expanded = Vec::with_capacity(words.len());
        for word in words {
            let word = expand(word, word_bytes_max, |name| lookup(self.variables, name))
                .ok_or_else(|| LimitError::size("a command argument", word_bytes_max))?;

            self.used_bytes += word.len() + EXEC_STRING_OVERHEAD_BYTES;
            if self.used_bytes > self.limit_bytes {
                return Err(LimitError::size("the expanded command", self.limit_bytes));
            }
            expanded.push(word);
        }
        Ok(expanded)
    }
}

/// Environment variables whose total size is limited.
#[derive(Debug)]
pub struct Environment {
    variables: BTreeMap<String, String>,
    limit_bytes: usize,
    used_bytes: usize,
    work_bytes: usize,
}

impl Environment {
    /// Returns an empty environment that may take up to `limit_bytes` in `execve(2)`.
    #[must_use]
    pub fn new(limit_bytes: usize) -> Self {
        Self { variables: BTreeMap::new(), limit_bytes, used_bytes: 0, work_bytes: 0 }
    }

    /// Returns the value of a variable.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }

    /// Expands `text` with these variables, then with those of `fallback`.
    ///
    /// # Errors
    /// Fails if the result alone would exceed the limit.
    pub fn expand(&self, text: &str, fallback: &Self) -> Result<String, LimitError> {
        expand(text, self.limit_bytes, |name| self.get(name).or_else(|| fallback.get(name)))
            .ok_or_else(|| LimitError::size(ENVIRONMENT, self.limit_bytes))
    }

    /// Sets a variable, replacing an earlier value.
    ///
    /// # Errors
    /// Fails if the environment becomes too large, or has taken too much work.
    pub fn set(&mut self, name: String, value: String) -> Result<(), LimitError> {
        let bytes = variable_bytes(&name, &value);
        let replaced_bytes = self.get(&name).map_or(0, |old| variable_bytes(&name, old));

        self.used_bytes = self.used_bytes - replaced_bytes + bytes;
        if self.used_bytes > self.limit_bytes {
            return Err(LimitError::size(ENVIRONMENT, self.limit_bytes));
        }
        self.charge_work(bytes + WORK_PER_VARIABLE_BYTES)?;

        self.variables.insert(name, value);
        check_count(self.variables.len(), VARIABLES_MAX, "environment variables in one container")
    }

    /// Accounts for `bytes` that were read or copied to build the environment.
    ///
    /// # Errors
    /// Fails if the environment has taken too much work.
    pub fn charge_work(&mut self, bytes: usize) -> Result<(), LimitError> {
        let limit = WORK_FACTOR * self.limit_bytes;

        self.work_bytes += bytes;
        if self.work_bytes > limit {
            return Err(LimitError::size("the data read for the container's environment", limit));
        }
        Ok(())
    }

    /// Adds the variables of `fallback` that are not set here, and returns all sorted by name.
    ///
    /// # Errors
    /// Fails if the result is too large, or if one variable is too long for `execve(2)`. The
    /// latter is checked only now, because a later entry may replace a value that is too long.
    pub fn finish(mut self, fallback: Self) -> Result<Vec<(String, String)>, LimitError> {
        for (name, value) in fallback.variables {
            if self.get(&name).is_none() {
                self.set(name, value)?;
            }
        }

        let limit = exec_string_bytes_max();
        let is_too_long =
            |(name, value): &(&String, &String)| name.len() + "=".len() + value.len() >= limit;
        if let Some((name, _)) = self.variables.iter().find(is_too_long) {
            return Err(LimitError::size(format!("environment variable {name:.100}"), limit));
        }

        Ok(self.variables.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expansion_stops_at_the_limit() {
        let lookup = |_: &str| Some("1234");

        assert_eq!(expand("$(A)$(A)", 8, lookup).as_deref(), Some("12341234"));
        assert_eq!(expand("$(A)$(A)!", 8, lookup), None);
    }

    #[test]
    fn unclosed_references_take_linear_time() {
        let text = "$(".repeat(1 << 20);

        assert_eq!(expand(&text, usize::MAX, |_| None), Some(text));
        assert_eq!(expand("$()$($$", usize::MAX, |_| Some("x")).as_deref(), Some("x$($"));
    }

    #[test]
    fn arguments_share_the_limit_with_the_environment() {
        let variables = [("A".to_owned(), "x".repeat(1000))];
        let words = ["$(A)".to_owned()];
        let mut expander = ArgumentExpander::for_process(&variables, 2500);

        assert_eq!(expander.expand(&words).unwrap()[0].len(), 1000);
        assert_eq!(expander.expand(&words), Err(LimitError::size("the expanded command", 2500)));
    }
}
