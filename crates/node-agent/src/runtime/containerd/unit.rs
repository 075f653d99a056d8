//! Runs the embedded containerd as a systemd unit (`containerd_unit`).
//!
//! The unit takes the binary and the environment from a file beside containerd's configuration. See
//! `deploy/systemd/ironclad-containerd.service`.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};

/// The unit's `EnvironmentFile`, in containerd's directory. The unit does not start without it.
pub(super) const ENVIRONMENT_FILE: &str = "environment";

/// The variable that names the binary in the unit's `ExecStart`.
const BINARY_VARIABLE: &str = "CONTAINERD_PROGRAM";

/// Starts the comment in containerd's configuration that names its unit.
const UNIT_COMMENT: &str = "# systemd unit: ";

/// Returns the comments that record `unit` and `binary` in containerd's configuration. A change of
/// either, or to or from a unit, is then a change of that file.
pub(super) fn render_comments(unit: &str, binary: &str) -> String {
    format!("{UNIT_COMMENT}{unit}\n# Binary: {binary:?}\n")
}

/// Returns the unit that containerd's configuration records.
pub(super) fn recorded_unit(config: &str) -> Option<&str> {
    config.lines().find_map(|line| line.strip_prefix(UNIT_COMMENT))
}

/// Returns the contents of `ENVIRONMENT_FILE`.
pub(super) fn render_environment(binary: &str, variables: &BTreeMap<&str, String>) -> String {
    let line = |name: &str, value: &str| {
        // These are all the characters that need escaping in double quotes. See systemd.exec(5).
        let mut escaped = value.to_owned();
        for special in ['\\', '"', '`', '$'] {
            escaped = escaped.replace(special, &format!("\\{special}"));
        }
        format!("{name}=\"{escaped}\"\n")
    };

    let mut text = line(BINARY_VARIABLE, binary);
    for (name, value) in variables {
        text.push_str(&line(name, value));
    }
    text
}

/// Starts `unit`, and waits until containerd has reported that it is ready.
pub(super) async fn start(unit: &str) -> anyhow::Result<()> {
    systemctl("start", unit).await
}

/// Stops `unit`. Its shims and containers keep running.
pub(super) async fn stop(unit: &str) -> anyhow::Result<()> {
    systemctl("stop", unit).await
}

async fn systemctl(verb: &str, unit: &str) -> anyhow::Result<()> {
    let mut command = tokio::process::Command::new("systemctl");
    command.args([verb, "--", unit]).env_remove("NOTIFY_SOCKET").kill_on_drop(true);
    let output = command.output().await.context("cannot run systemctl")?;

    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "systemctl {verb} {unit}: {}", message.trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_file_quotes_values_for_systemd() {
        let variables = BTreeMap::from([("NO_PROXY", r#"a "b" $c \d"#.to_owned())]);
        let expected = r#"CONTAINERD_PROGRAM="/opt/my containerd"
NO_PROXY="a \"b\" \$c \\d"
"#;
        assert_eq!(render_environment("/opt/my containerd", &variables), expected);
    }

    #[test]
    fn unit_is_read_back_from_the_configuration() {
        let config = format!("version = 2\n{}", render_comments("a.service", "containerd"));
        assert_eq!(recorded_unit(&config), Some("a.service"));
        assert_eq!(recorded_unit("version = 2\n"), None);
    }
}
