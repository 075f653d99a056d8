//! Keeps secrets in commands out of the pod spec (`ironclad.io/secret-arguments`).
//!
//! The values that a container started with are saved in its pod's directory, so its probes and
//! hooks get the same ones after the Secret has changed or the agent has restarted.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use well_known::annotations::{SECRET_ARGUMENT_PREFIX, SECRET_ARGUMENTS};

use crate::pod::limits::{LimitError, PROBE_EXPANSION_BYTES_MAX, check_count};

const MAX_ARGUMENTS: usize = 256;

/// The most text that [`SecretArguments::redact`] keeps.
const MAX_MESSAGE_BYTES: usize = 10 << 10;
const REDACTED: &str = "***";

/// The secret arguments of one container, by variable name.
#[derive(Default)]
pub(crate) struct SecretArguments(BTreeMap<String, String>);

fn file_path(pod_dir: &Path, container: &str) -> PathBuf {
    pod_dir.join("containers").join(container).join("secret-arguments")
}

fn truncate(text: &str, max_bytes: usize) -> &str {
    (0..=max_bytes.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

impl SecretArguments {
    /// Moves the secret arguments out of a container's environment.
    pub(crate) fn take(pod: &Pod, env: &mut Vec<(String, String)>) -> Result<Self, LimitError> {
        if !SECRET_ARGUMENTS.is_enabled(&pod.metadata) {
            return Ok(Self::default());
        }

        let taken = env.extract_if(.., |(name, _)| name.starts_with(SECRET_ARGUMENT_PREFIX));
        let arguments = Self(taken.collect_map());
        check_count(arguments.0.len(), MAX_ARGUMENTS, "secret arguments in one container")?;
        Ok(arguments)
    }

    /// Saves the values for a container that is about to start.
    pub(crate) fn save(&self, pod_dir: &Path, container: &str) -> io::Result<()> {
        let path = file_path(pod_dir, container);
        if self.0.is_empty() && !path.exists() {
            return Ok(());
        }

        let mut file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        file.write_all(&serde_json::to_vec(&self.0)?)
    }

    /// Returns the values that a container last started with. Most containers have none.
    pub(crate) fn load(pod_dir: &Path, container: &str) -> Self {
        let saved = fs::read(file_path(pod_dir, container));
        match saved.and_then(|json| Ok(serde_json::from_slice(&json)?)) {
            Ok(values) => Self(values),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::default(),
            Err(error) => {
                tracing::warn!(%error, container, "failed to read secret arguments");
                Self::default()
            }
        }
    }

    pub(crate) fn variables(&self) -> impl Iterator<Item = (String, String)> {
        self.0.clone().into_iter()
    }

    /// Replaces each `$(NAME)` of a secret argument. Kubernetes expands nothing in a hook, so all
    /// other text stays, including `$$`.
    pub(crate) fn expand_hook(&self, words: &[String]) -> Result<Vec<String>, LimitError> {
        let mut added_bytes = 0;
        let expand_word = |word: &String| {
            let mut parts = word.split("$(");
            let mut expanded = parts.next().unwrap_or_default().to_owned();

            for part in parts {
                let reference = part.split_once(')');
                match reference.and_then(|(name, rest)| Some((self.0.get(name)?, rest))) {
                    Some((value, rest)) => {
                        added_bytes += value.len();
                        expanded.extend([value.as_str(), rest]);
                    }
                    None => expanded.extend(["$(", part]),
                }
                if added_bytes > PROBE_EXPANSION_BYTES_MAX {
                    return Err(LimitError::size("the expanded hook", PROBE_EXPANSION_BYTES_MAX));
                }
            }
            Ok(expanded)
        };

        words.iter().map(expand_word).collect()
    }

    /// Returns the start of `text` without the values, for an event or a status.
    pub(crate) fn redact(&self, text: &str) -> String {
        let mut is_secret = vec![false; text.len().min(MAX_MESSAGE_BYTES)];
        for value in self.0.values().filter(|value| !value.is_empty()) {
            // The runtime quotes a command that it cannot run.
            let quoted = format!("{value:?}");

            for form in [value.as_str(), &quoted[1..quoted.len() - 1]] {
                let searched = truncate(text, MAX_MESSAGE_BYTES + form.len());
                for (start, _) in searched.match_indices(form) {
                    is_secret.iter_mut().skip(start).take(form.len()).for_each(|byte| *byte = true);
                }
            }
        }

        let mut redacted = String::new();
        for (index, character) in truncate(text, MAX_MESSAGE_BYTES).char_indices() {
            if !is_secret[index] {
                redacted.push(character);
            } else if !redacted.ends_with(REDACTED) {
                redacted.push_str(REDACTED);
            }
        }
        redacted
    }
}

/// Redacts the termination messages, which quote the command if it could not be started.
pub(crate) fn redact_status(status: &mut PodStatus, pod_dir: &Path) {
    let lists = [
        &mut status.init_container_statuses,
        &mut status.container_statuses,
        &mut status.ephemeral_container_statuses,
    ];

    for container in lists.into_iter().flatten().flatten() {
        let states = container.state.iter_mut().chain(&mut container.last_state);
        for message in states.filter_map(|state| state.terminated.as_mut()?.message.as_mut()) {
            *message = SecretArguments::load(pod_dir, &container.name).redact(message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments() -> SecretArguments {
        SecretArguments([("A".to_owned(), "p\"$(A)".to_owned())].into())
    }

    #[test]
    fn hooks_expand_only_secret_arguments() {
        let expanded = arguments().expand_hook(&["$$ $(B) $(echo $(A)) $(".to_owned()]);
        assert_eq!(expanded.unwrap(), ["$$ $(B) $(echo p\"$(A)) $("]);

        assert!(arguments().expand_hook(&["$(A)".repeat(PROBE_EXPANSION_BYTES_MAX)]).is_err());
    }

    #[test]
    fn secret_arguments_are_redacted_when_quoted_or_truncated() {
        assert_eq!(arguments().redact(r#"é p"$(A) "p\"$(A)""#), r#"é *** "***""#);

        let padding = "x".repeat(MAX_MESSAGE_BYTES - 2);
        assert_eq!(arguments().redact(&format!("{padding}p\"$(A)")), format!("{padding}***"));
    }
}
