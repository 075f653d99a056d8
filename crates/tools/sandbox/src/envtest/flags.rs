//! Translates the flags of an upstream binary into the settings of one of our daemons.

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// What a flag does. Most variants name a setting, such as `audit.log.path`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Effect {
    Text(&'static str),
    /// Its values are separated by commas, and it can be repeated.
    List(&'static str),
    Number(&'static str),
    /// A Go duration, for a setting in seconds.
    Seconds(&'static str),
    /// `true` unless it has a value.
    Switch(&'static str),
    /// Ironclad always behaves as with this value.
    Only(&'static str),
    /// It changes nothing that a test can observe.
    Ignored,
    /// Like `Ignored`, and it needs no value.
    IgnoredSwitch,
    /// The caller reads it from [`Flags::values`].
    Custom,
}

pub(super) type FlagTable = &'static [(&'static str, Effect)];

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(super) enum FlagError {
    #[error("{0} is not supported. --help lists the flags that are")]
    Unknown(String),
    #[error("--{0} needs a value")]
    MissingValue(&'static str),
    #[error("--{flag}={value} is not supported. It must be {expected}")]
    InvalidValue { flag: &'static str, value: String, expected: &'static str },
}

#[derive(Debug, Default)]
pub(super) struct Flags {
    /// The settings that the flags give, as a JSON object.
    pub(super) settings: Value,
    custom: BTreeMap<&'static str, Vec<String>>,
}

impl Flags {
    /// Parses `--flag=value`, `--flag value` and `--switch`, also with one dash.
    pub(super) fn parse(table: FlagTable, arguments: &[String]) -> Result<Self, FlagError> {
        let mut flags = Self { settings: json!({}), ..Self::default() };

        // envtest's templates leave empty arguments.
        let mut arguments =
            arguments.iter().map(String::as_str).filter(|argument| !argument.is_empty());
        while let Some(argument) = arguments.next() {
            let (given, attached) = argument
                .split_once('=')
                .map_or((argument, None), |(name, value)| (name, Some(value)));
            let known = table
                .iter()
                .find(|(name, _)| given.starts_with('-') && *name == given.trim_start_matches('-'));
            let &(flag, effect) = known.ok_or_else(|| FlagError::Unknown(given.to_owned()))?;

            let is_switch = matches!(
                effect,
                Effect::Switch(_) | Effect::IgnoredSwitch | Effect::Only("true" | "false")
            );
            let value =
                attached.or_else(|| if is_switch { Some("true") } else { arguments.next() });
            flags.apply(flag, effect, value.ok_or(FlagError::MissingValue(flag))?)?;
        }
        Ok(flags)
    }

    fn apply(&mut self, flag: &'static str, effect: Effect, value: &str) -> Result<(), FlagError> {
        let invalid =
            |expected| FlagError::InvalidValue { flag, value: value.to_owned(), expected };
        let items = value.split(',').map(str::trim).filter(|item| !item.is_empty());

        match effect {
            Effect::Text(key) => *self.setting(key) = json!(value),
            Effect::Number(key) => {
                *self.setting(key) = json!(value.parse::<u64>().or(Err(invalid("a number")))?)
            }
            Effect::Switch(key) => {
                *self.setting(key) = json!(value.parse::<bool>().or(Err(invalid("true or false")))?)
            }
            Effect::Seconds(key) => {
                let duration = apimachinery::time::parse_duration(value)
                    .ok_or(invalid("a duration such as 1h"))?;
                *self.setting(key) = json!(duration.as_secs());
            }
            Effect::List(key) => {
                let list = self.setting(key);
                let earlier = list.as_array().cloned().unwrap_or_default();
                *list = earlier.into_iter().chain(items.map(Value::from)).collect();
            }
            Effect::Custom => self.custom.entry(flag).or_default().extend(items.map(str::to_owned)),
            Effect::Only(expected) if value != expected => return Err(invalid(expected)),
            Effect::Only(_) | Effect::Ignored | Effect::IgnoredSwitch => {}
        }
        Ok(())
    }

    fn setting(&mut self, key: &str) -> &mut Value {
        key.split('.').fold(&mut self.settings, |table, name| &mut table[name])
    }

    /// Returns all values of a custom flag, split at commas.
    pub(super) fn values(&self, flag: &str) -> &[String] {
        self.custom.get(flag).map_or(&[], Vec::as_slice)
    }

    /// Returns the last value of a custom flag.
    pub(super) fn value(&self, flag: &str) -> Option<&str> {
        self.values(flag).last().map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: FlagTable = &[
        ("plugins", Effect::List("a.plugins")),
        ("ttl", Effect::Seconds("a.ttl_s")),
        ("anonymous", Effect::Switch("anonymous")),
        ("privileged", Effect::Only("true")),
        ("v", Effect::Custom),
    ];

    fn parse(line: &str) -> Result<Flags, FlagError> {
        Flags::parse(TABLE, &Vec::from_iter(line.split(' ').map(str::to_owned)))
    }

    #[test]
    fn flags_become_settings() {
        let flags =
            parse("--plugins=A,B  --anonymous --plugins C --privileged --ttl=1h -v 4").unwrap();
        assert_eq!(
            flags.settings,
            json!({"a": {"plugins": ["A", "B", "C"], "ttl_s": 3600}, "anonymous": true})
        );
        assert_eq!(flags.value("v"), Some("4"));
    }

    #[test]
    fn unsupported_flags_and_values_are_rejected_by_name() {
        for (line, message) in [
            ("--oidc-issuer-url=x", "--oidc-issuer-url is not supported"),
            ("ttl", "ttl is not supported"),
            ("--ttl", "--ttl needs a value"),
            ("--ttl=soon", "--ttl=soon is not supported"),
            ("--privileged=false", "--privileged=false is not supported. It must be true"),
        ] {
            let error = parse(line).unwrap_err().to_string();
            assert!(error.starts_with(message), "{error}");
        }
    }
}
