//! The commands that `ironclad secrets-encrypt` sends to each API server.
//!
//! Each is a `POST` of JSON to its own path, so that the audit log names it. Only the group
//! `system:masters` may send them. Every command is idempotent.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Key;

/// The path to which a command's name is appended.
pub const PATH_PREFIX: &str = "/ironclad/v1/encryption/";

/// A command to one API server.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Command {
    /// Reloads the configuration, and responds with a [`ServerStatus`].
    Status {},
    /// Responds with the contents of the managed key file, or `null`. A joining host needs them.
    ExportKeys {},
    /// Makes a managed key available for reading.
    AddKey {
        /// The new key.
        key: Key,
    },
    /// Writes with a key that every API server has.
    PromoteKey {
        /// The key's name.
        name: String,
    },
    /// Drops the managed keys before this one. Fails if a stored value still needs them.
    RetireKeys {
        /// The name of the oldest key to keep.
        before: String,
    },
    /// Examines some stored values, and responds with a [`ScanPage`].
    Scan {
        /// The `next` of the previous page.
        from: Option<String>,
    },
    /// Like `Scan`, but also rewrites the values that do not use the current key.
    Reencrypt {
        /// The `next` of the previous page.
        from: Option<String>,
    },
    /// Discards the store's history, and responds with the revision up to which it did.
    Compact {},
    /// Defragments the server's store member. Responds with the member's ID, or with `null` if it
    /// is not finished and the command must be repeated.
    Defragment {
        /// The result of `Compact`.
        revision: i64,
    },
}

impl Command {
    /// Returns the path and the body of the command's request.
    #[must_use]
    pub fn encode(&self) -> (String, Vec<u8>) {
        let tagged = json!(self);
        let entry = tagged.as_object().and_then(|members| members.iter().next());
        let encode = |(name, body): (&String, &Value)| {
            (format!("{PATH_PREFIX}{name}"), body.to_string().into_bytes())
        };
        entry.map(encode).unwrap_or_default()
    }

    /// Parses the request for the command `name`. The parser's errors could quote a key.
    pub fn decode(name: &str, body: &[u8]) -> Option<Self> {
        let body: Value = serde_json::from_slice(body).ok()?;
        serde_json::from_value(json!({ name: body })).ok()
    }
}

/// Where an API server's keys come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum KeySource {
    /// Neither setting names a file.
    None,
    /// `encryption.key_file`, which does not exist until encryption is enabled.
    Managed,
    /// `encryption.provider_config`.
    ProviderConfig,
}

/// The state of one API server. It contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerStatus {
    /// Where the keys come from.
    pub source: KeySource,
    /// The key that encrypts each resource, such as `secrets: aescbc:key1`.
    pub write_keys: Vec<String>,
    /// The digest of the configuration in effect.
    pub digest: String,
    /// The names of the managed keys, oldest first.
    pub managed_keys: Vec<String>,
    /// Whether the managed keys still allow Secrets without encryption.
    pub accepts_plaintext: bool,
    /// Why the file is not in effect, or a KMS plugin is unhealthy.
    pub error: Option<String>,
    /// The first peer URL of each member of the store, by ID.
    pub store_members: BTreeMap<u64, String>,
    /// The advertised addresses of the running API servers.
    pub api_servers: Vec<IpAddr>,
}

/// What a scan found.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ScanPage {
    /// The number of values by the key that they had, such as `aescbc:key1` or `plaintext`.
    pub counts: BTreeMap<String, u64>,
    /// How many of them did not use the current key.
    pub stale: u64,
    /// An error for each value that cannot be decrypted.
    pub unreadable: Vec<String>,
    /// Where to continue. `None` after the last page.
    pub next: Option<String>,
}
