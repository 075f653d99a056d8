//! Removes credentials from configuration files and logs, for the support bundle.
//!
//! Two methods complement each other. Patterns find whatever looks like a credential. In addition,
//! the secret values of the configuration are replaced wherever they appear.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use regex::Regex;

const REDACTED: &str = "[redacted]";

/// Shorter values would match ordinary text. Patterns and key names still cover them.
const MIN_SECRET_BYTES: usize = 4;

/// A setting holds a secret if its key, or that of a table around it, contains one of these.
const SECRET_KEYS: [&str; 7] =
    ["password", "passwd", "secret", "token", "auth", "credential", "header"];

/// Patterns of credentials. The first group, if any, is the context that is kept.
const PATTERNS: [&str; 6] = [
    // A PEM private key, even if it is truncated.
    r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\z)",
    // The user and password in a URL.
    r#"(://)[^/\s"]+(?P<after>@)"#,
    // An HTTP Authorization header.
    r"(?i)(\b(?:bearer|basic) +)[\w.~+/=-]{8,}",
    // A JSON Web Token.
    r"\beyJ[\w-]+\.[\w-]+\.[\w-]*",
    // A join token, whose ID is public, with an optional control-plane key.
    r"(\b[a-z0-9]{6}\.)[a-z0-9]{16}(?:\.[a-z0-9]{32})?\b",
    // A flag, variable or field with a telling name.
    r#"(?i)((?:password|passwd|token|secret|auth|key-data|signature)\\?"?(?:=|: ?\\?"| = )|--(?:token|password) )(?:"[^"]*"|[^\s"&]+)"#,
];

/// Replaces credentials in text.
pub(crate) struct Redactor {
    patterns: Vec<Regex>,
    /// The values that are known to be secret.
    secrets: Vec<String>,
    /// Whether a setting may hold a secret whatever its key is.
    distrusts_keys: bool,
}

impl Redactor {
    pub(crate) fn new() -> Result<Self, regex::Error> {
        let patterns = PATTERNS.into_iter().map(Regex::new).collect::<Result<_, _>>()?;
        Ok(Self { patterns, secrets: Vec::new(), distrusts_keys: false })
    }

    /// Replaces every string in later configurations. This is for an invalid configuration, in which
    /// a password may be under a misspelled key.
    pub(crate) fn distrust_keys(&mut self) {
        self.distrusts_keys = true;
    }

    /// Registers a value to be replaced wherever it appears, in plain text or in base64.
    pub(crate) fn add_secret(&mut self, secret: &str) {
        if secret.len() >= MIN_SECRET_BYTES {
            self.secrets.extend([secret.to_owned(), STANDARD.encode(secret)]);
            self.secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        }
    }

    /// Registers the password of a value such as `http://user:password@proxy` or
    /// `user:password@proxy`.
    pub(crate) fn add_url_credentials(&mut self, url: &str) {
        let Some((prefix, _host)) = url.rsplit_once('@') else { return };
        let credentials = prefix.split_once("://").map_or(prefix, |(_scheme, rest)| rest);

        self.add_secret(credentials);
        self.add_secret(credentials.split_once(':').map_or("", |(_user, password)| password));
    }

    /// Replaces and registers the secret values of a configuration.
    pub(crate) fn redact_settings(&mut self, settings: &mut toml::Value) {
        self.redact_setting(settings, "");
    }

    /// `path` holds the lowercase keys that lead to `value`.
    fn redact_setting(&mut self, value: &mut toml::Value, path: &str) {
        let is_secret = SECRET_KEYS.iter().any(|word| path.contains(word));

        match value {
            toml::Value::Table(table) => {
                for (key, value) in table.iter_mut() {
                    self.redact_setting(value, &format!("{path}.{}", key.to_lowercase()));
                }
            }
            toml::Value::Array(items) => {
                items.iter_mut().for_each(|item| self.redact_setting(item, path));
            }
            toml::Value::String(text) if is_secret && !text.is_empty() => {
                self.add_secret(text);
                REDACTED.clone_into(text);
            }
            toml::Value::String(text) => {
                self.add_url_credentials(text);
                if self.distrusts_keys {
                    REDACTED.clone_into(text);
                } else if let Some((_credentials, host)) = text.rsplit_once('@') {
                    *text = format!("{REDACTED}@{host}");
                }
            }
            _ => {}
        }
    }

    /// Returns `text` without credentials.
    pub(crate) fn redact(&self, text: &str) -> String {
        let replacement = format!("${{1}}{REDACTED}${{after}}");
        let text = self.secrets.iter().fold(text.to_owned(), |text, s| text.replace(s, REDACTED));

        self.patterns
            .iter()
            .fold(text, |text, pattern| pattern.replace_all(&text, &replacement).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_in_logs_are_replaced() {
        let redactor = Redactor::new().unwrap();

        for (text, expected) in [
            ("a -----BEGIN EC PRIVATE KEY-----\nk\n-----END EC PRIVATE KEY----- b", "a # b"),
            ("-----BEGIN PRIVATE KEY-----\ncut off", "#"),
            ("via http://ann:p@ss@proxy:3128/x", "via http://#@proxy:3128/x"),
            ("Authorization: Basic YW5uOnBhc3M=", "Authorization: Basic #"),
            ("saw eyJhbGci.eyJzdWIi.c2ln-x here", "saw # here"),
            ("join abcdef.0123456789abcdef ok", "join abcdef.# ok"),
            ("--token xyz PASSWORD=\"a b\" ?token=t&x=1", "--token # PASSWORD=# ?token=#&x=1"),
            (
                r#"{\"password\":\"hunter2\"} Password:"p2""#,
                r##"{\"password\":\"#"} Password:"#""##,
            ),
            ("secret \"web\" not found: pod=a/b@c", "secret \"web\" not found: pod=a/b@c"),
        ] {
            assert_eq!(redactor.redact(text), expected.replace('#', REDACTED), "{text}");
        }
    }

    #[test]
    fn password_under_a_misspelled_key_is_replaced_in_an_invalid_configuration() {
        let mut redactor = Redactor::new().unwrap();
        let mut settings = toml::Value::Table("pasword = 'hunter2'".parse().unwrap());

        redactor.distrust_keys();
        redactor.redact_settings(&mut settings);

        assert_eq!(settings["pasword"].as_str(), Some(REDACTED));
    }

    #[test]
    fn secrets_of_the_configuration_are_replaced_everywhere() {
        let mut redactor = Redactor::new().unwrap();
        let text =
            "proxy = 'ann:s/cr t@proxy:3128'\nport = 1\n[r.\"a.example\"]\npassword = 'hunter2'";
        let mut settings = toml::Value::Table(text.parse().unwrap());

        redactor.redact_settings(&mut settings);

        assert_eq!(settings["proxy"].as_str(), Some("[redacted]@proxy:3128"));
        assert_eq!(settings["r"]["a.example"]["password"].as_str(), Some(REDACTED));
        assert_eq!(redactor.redact("hunter2, s/cr t, aHVudGVyMg=="), [REDACTED; 3].join(", "));
    }
}
