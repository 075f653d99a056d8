//! The keys that Ironclad manages for Secrets, and the three steps of their rotation.
//!
//! Keys are ordered by name, and each step only moves forward in that order. Repeated, delayed and
//! concurrent steps therefore converge on the newest key. See `docs/adr/0025-encryption-key-distribution.md`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::cipher::random_bytes;
use super::config::{API_VERSION, EncryptionConfiguration, KIND, Key};

const KEY_BYTES: usize = 32;

/// The width of the generation in a key's name. Padding makes names sort by generation.
const GENERATION_DIGITS: usize = 6;

/// Maximum number of keys. A finished rotation leaves one.
const MAX_KEYS: usize = 64;

/// Why the keys cannot be changed as requested.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyringError {
    /// The key file has other resources, providers or key names than Ironclad writes.
    #[error(
        "the key file was edited by hand. To use your own EncryptionConfiguration, set \
         apiserver.encryption.provider_config"
    )]
    Edited,
    /// The key to add is malformed, or has the name of a different key.
    #[error("{0:?} is not a valid new key")]
    InvalidKey(String),
    /// Too many rotations were started and not finished.
    #[error("there are already {MAX_KEYS} keys")]
    TooManyKeys,
    /// The step before this one has not run on this API server.
    #[error("this API server has missed a step for key {0}. Run the command again")]
    MissedStep(String),
    /// The random number generator failed.
    #[error("cannot generate a random key")]
    Random,
}

impl Key {
    /// Generates a key that is newer than the one named `newest`, if any.
    ///
    /// # Errors
    /// Fails if the random number generator does.
    pub fn generate(newest: Option<&str>) -> Result<Self, KeyringError> {
        let generation = newest.and_then(generation).unwrap_or(0) + 1;
        let secret = random_bytes::<KEY_BYTES>().ok_or(KeyringError::Random)?;

        // The suffix separates the keys of concurrent rotations.
        let name = format!("key-{generation:0GENERATION_DIGITS$}-{:08x}", rand::random::<u32>());
        Ok(Self { name, secret: BASE64_STANDARD.encode(secret) })
    }

    fn is_managed(&self) -> bool {
        generation(&self.name).is_some()
            && self.bytes().is_some_and(|bytes| {
                bytes.len() == KEY_BYTES && BASE64_STANDARD.encode(bytes) == self.secret
            })
    }
}

/// Returns the generation in the name of a managed key, `key-<generation>-<suffix>`.
fn generation(name: &str) -> Option<u32> {
    let (digits, suffix) = name.strip_prefix("key-")?.split_once('-')?;
    let is_valid = digits.len() == GENERATION_DIGITS
        && digits.bytes().all(|byte| byte.is_ascii_digit())
        && suffix.bytes().all(|byte| byte.is_ascii_hexdigit());

    digits.parse().ok().filter(|_| is_valid)
}

/// The managed keys of one API server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyring {
    keys: BTreeMap<String, Key>,
    /// The key that encrypts. `None` while Secrets are written as plaintext.
    pub write_key: Option<String>,
    /// Whether Secrets without encryption can be read.
    pub accepts_plaintext: bool,
}

impl Keyring {
    /// Returns the state of a cluster without encryption.
    pub fn unencrypted() -> Self {
        Self { keys: BTreeMap::new(), write_key: None, accepts_plaintext: true }
    }

    /// Returns the keyring of a new cluster.
    pub fn generate() -> Result<Self, KeyringError> {
        let key = Key::generate(None)?;
        let write_key = Some(key.name.clone());
        Ok(Self { keys: [(key.name.clone(), key)].into(), write_key, accepts_plaintext: false })
    }

    /// Reads the configuration that `to_yaml` wrote.
    pub(super) fn from_config(config: &EncryptionConfiguration) -> Result<Self, KeyringError> {
        let [entry] = &config.resources[..] else { return Err(KeyringError::Edited) };
        let mut keyring = Self { accepts_plaintext: false, ..Self::unencrypted() };

        for (index, provider) in entry.providers.iter().enumerate() {
            match &provider.aesgcm {
                Some(aesgcm) if aesgcm.keys.iter().all(Key::is_managed) => {
                    keyring
                        .keys
                        .extend(aesgcm.keys.iter().map(|key| (key.name.clone(), key.clone())));
                    if index == 0 {
                        keyring.write_key = aesgcm.keys.first().map(|key| key.name.clone());
                    }
                }
                None if provider.identity.is_some() => keyring.accepts_plaintext = true,
                _ => return Err(KeyringError::Edited),
            }
        }

        if entry.resources == ["secrets"] { Ok(keyring) } else { Err(KeyringError::Edited) }
    }

    /// Renders the keyring as an `EncryptionConfiguration`, which kube-apiserver can read too.
    pub fn to_yaml(&self) -> String {
        let mut keys = Vec::from_iter(self.keys.values().rev());
        keys.sort_by_key(|key| Some(&key.name) != self.write_key.as_ref());

        let mut aesgcm = "  - aesgcm:\n      keys:\n".to_owned();
        for Key { name, secret } in keys {
            let _infallible =
                writeln!(aesgcm, "      - name: {name}\n        secret: \"{secret}\"");
        }

        let aesgcm = if self.keys.is_empty() { "" } else { &aesgcm };
        let identity = if self.accepts_plaintext { "  - identity: {}\n" } else { "" };
        let providers = match self.write_key {
            Some(_) => [aesgcm, identity].concat(),
            None => [identity, aesgcm].concat(),
        };

        format!(
            "# Written by 'ironclad secrets-encrypt'. Without this file, all Secrets are lost.\n\
             apiVersion: {API_VERSION}\nkind: {KIND}\nresources:\n\
             - resources: [secrets]\n  providers:\n{providers}"
        )
    }

    /// Returns the names of all keys, oldest first.
    pub fn names(&self) -> Vec<String> {
        self.keys.keys().cloned().collect()
    }

    /// Returns whether the keyring has the key `name`, or has replaced it with a later generation.
    pub fn is_at_least(&self, name: &str) -> bool {
        self.keys.contains_key(name)
            || self.write_key.as_deref().is_some_and(|own| generation(own) > generation(name))
    }

    /// Step 1: makes a key available for reading.
    pub fn add(&mut self, key: Key) -> Result<(), KeyringError> {
        match self.keys.get(&key.name) {
            Some(existing) if *existing == key => return Ok(()),
            None if key.is_managed() => {}
            _ => return Err(KeyringError::InvalidKey(key.name)),
        }

        // A concurrent rotation to a newer key has finished, so no server will write with this one.
        let is_retired = !self.accepts_plaintext && self.keys.keys().all(|name| *name > key.name);
        if is_retired {
            return Ok(());
        }
        if self.keys.len() >= MAX_KEYS {
            return Err(KeyringError::TooManyKeys);
        }

        self.keys.insert(key.name.clone(), key);
        Ok(())
    }

    /// Step 2, once every server has the key: writes with it, unless a newer one is in use.
    pub fn promote(&mut self, name: &str) -> Result<(), KeyringError> {
        if self.write_key.as_deref() >= Some(name) {
            return Ok(());
        }
        if !self.keys.contains_key(name) {
            return Err(KeyringError::MissedStep(name.to_owned()));
        }

        self.write_key = Some(name.to_owned());
        Ok(())
    }

    /// Step 3, once all Secrets are rewritten: drops the older keys, and rejects plaintext.
    pub fn retire_before(&mut self, name: &str) -> Result<(), KeyringError> {
        if self.write_key.as_deref() < Some(name) {
            return Err(KeyringError::MissedStep(name.to_owned()));
        }

        self.keys.retain(|other, _| other.as_str() >= name);
        self.accepts_plaintext = false;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const SERVERS: usize = 3;

    fn can_read(keyring: &Keyring, key: Option<&String>) -> bool {
        key.map_or(keyring.accepts_plaintext, |name| keyring.keys.contains_key(name))
    }

    /// Runs step number `step` of a rotation to `key`. `stored` is the key of one stored Secret.
    fn run_step(servers: &mut [Keyring], stored: &mut Option<String>, key: &Key, step: usize) {
        let server = &mut servers[step % SERVERS];
        match step / SERVERS {
            0 => server.add(key.clone()).unwrap(),
            1 => server.promote(&key.name).unwrap(),
            2 => stored.clone_from(&server.write_key),
            _ => server.retire_before(&key.name).unwrap(),
        }
    }

    #[test]
    fn concurrent_and_interrupted_rotations_keep_every_value_readable() {
        for seed in 0..500 {
            let mut random = rand::rngs::StdRng::seed_from_u64(seed);
            let first =
                if seed % 2 == 0 { Keyring::unencrypted() } else { Keyring::generate().unwrap() };
            let mut stored = first.write_key.clone();
            let mut servers = vec![first; SERVERS];
            let mut runs: Vec<(Key, usize)> = Vec::new();

            for _ in 0..80 {
                let server = &servers[random.random_range(0..SERVERS)];
                match random.random_range(0..20) {
                    0 => {
                        let newest = server.names().pop();
                        runs.push((Key::generate(newest.as_deref()).unwrap(), 0));
                    }
                    1 => drop(runs.pop()),
                    2 | 3 => stored.clone_from(&server.write_key),
                    _ if runs.is_empty() => {}
                    _ => {
                        let index = random.random_range(0..runs.len());
                        let (key, step) = &mut runs[index];
                        run_step(&mut servers, &mut stored, key, *step);
                        *step += 1;
                        runs.retain(|(_, step)| *step < 4 * SERVERS);
                    }
                }

                let in_use = servers.iter().map(|server| &server.write_key).chain([&stored]);
                for key in in_use {
                    assert!(
                        servers.iter().all(|server| can_read(server, key.as_ref())),
                        "seed {seed}"
                    );
                }
            }

            // One more run leaves the same single key everywhere.
            let newest = servers.iter().flat_map(Keyring::names).max();
            let key = Key::generate(newest.as_deref()).unwrap();
            (0..4 * SERVERS).for_each(|step| run_step(&mut servers, &mut stored, &key, step));
            assert!(
                servers
                    .iter()
                    .all(|server| server.names() == [&*key.name] && !server.accepts_plaintext)
            );
        }
    }

    #[test]
    fn keyring_survives_its_file_at_every_step() {
        let mut servers = vec![Keyring::unencrypted(); SERVERS];
        for _ in 0..2 {
            let key = Key::generate(servers[0].names().pop().as_deref()).unwrap();
            for step in 0..4 * SERVERS {
                run_step(&mut servers, &mut None, &key, step);

                let config: EncryptionConfiguration =
                    serde_saphyr::from_str(&servers[0].to_yaml()).unwrap();
                assert_eq!(config.validate(), Ok(()));
                assert_eq!(Keyring::from_config(&config).as_ref(), Ok(&servers[0]));
            }
        }
    }

    #[test]
    fn keyring_rejects_steps_out_of_order_and_foreign_keys() {
        let mut keyring = Keyring::generate().unwrap();
        let first = keyring.names().remove(0);
        let key = Key::generate(Some(&first)).unwrap();

        assert!(keyring.promote(&key.name).is_err());
        assert!(keyring.add(Key { name: first, ..key.clone() }).is_err());
        assert!(keyring.add(Key { name: "a\nb: c".into(), ..key.clone() }).is_err());
        keyring.add(key.clone()).unwrap();
        assert!(keyring.retire_before(&key.name).is_err());
    }
}
