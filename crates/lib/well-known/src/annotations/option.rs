//! The annotations that users set, and the parsers of their values.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use apimachinery::quantity::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// The type of an annotation's value.
pub trait Format: Sized {
    /// Completes the sentence "It must be …".
    const EXPECTED: &'static str;

    /// Returns `None` if the text has no meaning.
    fn parse(text: &str) -> Option<Self>;

    /// Returns whether all of the text has an effect.
    #[must_use]
    fn is_valid(text: &str) -> bool {
        Self::parse(text).is_some()
    }
}

impl Format for bool {
    const EXPECTED: &'static str = "true or false";

    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

impl Format for u32 {
    const EXPECTED: &'static str = "a whole number";

    fn parse(text: &str) -> Option<Self> {
        text.trim().parse().ok()
    }
}

impl Format for Duration {
    const EXPECTED: &'static str = "a number of seconds";

    fn parse(text: &str) -> Option<Self> {
        text.trim().trim_end_matches('s').parse().ok().map(Self::from_secs)
    }
}

impl Format for String {
    const EXPECTED: &'static str = "text that is not empty";

    fn parse(text: &str) -> Option<Self> {
        (!text.is_empty()).then(|| text.to_owned())
    }
}

impl Format for Vec<String> {
    const EXPECTED: &'static str = "names, separated by commas";

    fn parse(text: &str) -> Option<Self> {
        let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
        Some(names.map(str::to_owned).collect())
    }

    /// A name with a space in it matches nothing. The other names still count.
    fn is_valid(text: &str) -> bool {
        !text.split(',').any(|name| name.trim().contains(char::is_whitespace))
    }
}

/// A size, written as a Kubernetes quantity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bytes(pub u64);

impl Format for Bytes {
    const EXPECTED: &'static str = "a quantity such as 50Gi";

    fn parse(text: &str) -> Option<Self> {
        Quantity::parse(text).ok()?.value().try_into().ok().map(Self)
    }
}

/// Those of Docker's restart policies that can leave a container exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartLimit {
    /// `no`
    Never,
    /// `on-failure`, or `on-failure:RETRIES`.
    OnFailure(Option<u32>),
}

impl RestartLimit {
    /// Returns whether a container is restarted that has exited after `restarts` restarts.
    #[must_use]
    pub fn restarts(self, exit_code: i32, restarts: u32) -> bool {
        match self {
            Self::Never => false,
            Self::OnFailure(limit) => exit_code != 0 && limit.is_none_or(|limit| restarts < limit),
        }
    }
}

impl Format for RestartLimit {
    const EXPECTED: &'static str = "no, on-failure or on-failure:RETRIES";

    fn parse(text: &str) -> Option<Self> {
        match text {
            "no" => Some(Self::Never),
            "on-failure" | "on-failure:0" => Some(Self::OnFailure(None)),
            _ => Some(Self::OnFailure(Some(text.strip_prefix("on-failure:")?.parse().ok()?))),
        }
    }
}

impl fmt::Display for RestartLimit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Never => formatter.write_str("no"),
            Self::OnFailure(None) => formatter.write_str("on-failure"),
            Self::OnFailure(Some(retries)) => write!(formatter, "on-failure:{retries}"),
        }
    }
}

/// A user's folder on a node, parts of which are the data of a volume.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LinkedFolder {
    /// Absolute.
    pub path: PathBuf,
    /// Files and directories, relative to `path`. None is inside another. An empty one is the whole folder.
    pub entries: Vec<PathBuf>,
    /// The paths at or below which a pod may write.
    pub writable: Vec<PathBuf>,
}

impl Format for LinkedFolder {
    const EXPECTED: &'static str = "JSON with an absolute path and relative entries";

    fn parse(text: &str) -> Option<Self> {
        let folder: Self = serde_json::from_str(text).ok()?;
        let is_plain =
            |path: &Path| path.components().all(|part| matches!(part, Component::Normal(_)));

        let is_valid = folder.path.strip_prefix("/").is_ok_and(is_plain)
            && folder.entries.iter().all(|entry| is_plain(entry));
        is_valid.then_some(folder)
    }
}

/// An object, or its metadata, in any of the forms that components use.
pub trait Annotated {
    /// Returns the text of an annotation.
    fn annotation_text(&self, name: &str) -> Option<impl AsRef<str>>;
}

impl Annotated for BTreeMap<String, String> {
    fn annotation_text(&self, name: &str) -> Option<impl AsRef<str>> {
        self.get(name)
    }
}

impl Annotated for ObjectMeta {
    fn annotation_text(&self, name: &str) -> Option<impl AsRef<str>> {
        self.annotations.as_ref()?.get(name)
    }
}

impl Annotated for apimachinery::value::Value {
    fn annotation_text(&self, name: &str) -> Option<impl AsRef<str>> {
        apimachinery::meta::annotation(self, name)
    }
}

/// An annotation that a user sets, with a value of type `T`. It prints as its name.
#[derive(Debug)]
pub struct UserOption<T> {
    /// The key, with its domain.
    pub name: &'static str,
    value: PhantomData<T>,
}

impl<T: Format> UserOption<T> {
    pub(super) const fn new(name: &'static str) -> Self {
        Self { name, value: PhantomData }
    }

    /// Returns the value, unless it is absent or invalid. The API server has warned about the latter.
    pub fn get(&self, object: &impl Annotated) -> Option<T> {
        T::parse(object.annotation_text(self.name)?.as_ref())
    }

    /// Returns whether the annotation is present, with any value.
    pub fn is_set(&self, object: &impl Annotated) -> bool {
        object.annotation_text(self.name).is_some()
    }
}

impl UserOption<bool> {
    /// Returns whether the value is `true`.
    pub fn is_enabled(&self, object: &impl Annotated) -> bool {
        self.get(object) == Some(true)
    }

    /// Returns whether the value is `false`. Use it for what is on by default.
    pub fn is_disabled(&self, object: &impl Annotated) -> bool {
        self.get(object) == Some(false)
    }
}

impl<T> fmt::Display for UserOption<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name)
    }
}
