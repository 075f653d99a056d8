//! The certificates and keys of a cluster in one directory, made where they are missing.

use std::fs::{self, OpenOptions, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use crate::identity::MASTERS;
use crate::pki::{Authority, LEAF_LIFE, Pair, PkiError, Subject, life};
use crate::token::{Signer, TokenError};

/// Why the directory could not be completed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// A file.
    #[error("{path}: {error}")]
    File {
        /// Which.
        path: PathBuf,
        /// Why.
        error: std::io::Error,
    },
    /// The CA's certificate or key is missing from a directory that has been used before.
    #[error(
        "{0} is missing. A new CA would invalidate every certificate that the old one issued, so \
         none was created. Restore the file from a backup or from another control-plane host."
    )]
    MissingCa(PathBuf),
    /// `ca.crt` or `ca.key` in this directory cannot be parsed, or they are not a pair.
    #[error("cannot load ca.crt and ca.key in {dir}: {error}. Restore both files from a backup.")]
    InvalidCa {
        /// The PKI directory.
        dir: PathBuf,
        /// What is wrong with the files.
        error: PkiError,
    },
    /// A certificate.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The token key.
    #[error(transparent)]
    Token(#[from] TokenError),
}

/// The users that are parts of a cluster, by file name.
pub const COMPONENTS: [(&str, &str, Option<&str>); 6] = [
    ("admin", "kubernetes-admin", Some(MASTERS)),
    ("scheduler", "system:kube-scheduler", None),
    ("controller-manager", "system:kube-controller-manager", None),
    ("proxy", "system:kube-proxy", None),
    ("dns", "system:serviceaccount:kube-system:dns", None),
    ("ingress", "system:serviceaccount:kube-system:ingress", None),
];

/// Names under which every API server serves.
pub const API_HOSTS: [&str; 6] = [
    "localhost",
    "127.0.0.1",
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
];

/// A directory of certificates and keys.
#[derive(Debug)]
pub struct Cluster {
    dir: PathBuf,
    authority: Authority,
    now: i64,
}

impl Cluster {
    /// Opens the PKI directory `dir`. Creates it, with a new CA, only if it has never been used.
    /// `now` is in Unix seconds.
    ///
    /// # Errors
    /// Returns [`ClusterError::MissingCa`] or [`ClusterError::InvalidCa`] instead of replacing a CA,
    /// and [`ClusterError::File`] if a file cannot be read or written.
    pub fn open(dir: &Path, now: i64) -> Result<Self, ClusterError> {
        fs::create_dir_all(dir).map_err(|e| at(dir, e))?;
        fs::set_permissions(dir, Permissions::from_mode(0o700)).map_err(|e| at(dir, e))?;

        let authority = match read_pair(dir, "ca")? {
            Some(pair) => Authority::load(&pair)
                .map_err(|error| ClusterError::InvalidCa { dir: dir.to_owned(), error })?,
            None => create_ca(dir, now)?,
        };

        Ok(Self { dir: dir.to_owned(), authority, now })
    }

    /// A file of the directory.
    #[must_use]
    pub fn path(&self, file: &str) -> PathBuf {
        self.dir.join(file)
    }

    /// The authority's certificate as PEM.
    #[must_use]
    pub fn ca(&self) -> &str {
        &self.authority.pair().cert
    }

    /// The certificate of `name`, issued for `subject` if there is none yet or most of its time is over. A server whose hosts
    /// may have changed asks with `renew`.
    ///
    /// # Errors
    /// When it cannot be made or written.
    pub fn pair(&self, name: &str, subject: &Subject, renew: bool) -> Result<Pair, ClusterError> {
        if !renew
            && let Some(pair) = read_pair(&self.dir, name)?
            && !self.is_due(&pair)
        {
            return Ok(pair);
        }
        let pair = self.authority.issue(subject, self.now, LEAF_LIFE)?;
        write_pair(&self.dir, name, &pair)?;
        Ok(pair)
    }

    fn is_due(&self, pair: &Pair) -> bool {
        // What cannot be read is of no use either.
        due(&pair.cert).is_none_or(|due| due <= self.now)
    }

    /// When the next of the certificates here is to be renewed, in seconds since 1970.
    #[must_use]
    pub fn next_due(&self) -> Option<i64> {
        let files = std::fs::read_dir(&self.dir).ok()?.flatten();
        let all = files.filter_map(|file| due(&std::fs::read_to_string(file.path()).ok()?));
        all.filter(|due| *due > self.now).min()
    }

    /// The certificates of all [`COMPONENTS`], and the key that signs tokens, as files.
    ///
    /// # Errors
    /// When one cannot be made or written.
    pub fn components(&self) -> Result<(), ClusterError> {
        for (file, user, group) in COMPONENTS {
            self.pair(file, &Subject::client(user, group), false)?;
        }
        let key = self.path("sa.key");
        if !key.exists() {
            write_file(&key, &Signer::generate_key()?)?;
        }
        Ok(())
    }
}

/// Creates the CA in `dir`, unless there is any trace of an earlier one.
fn create_ca(dir: &Path, now: i64) -> Result<Authority, ClusterError> {
    let cert = dir.join("ca.crt");
    let key = dir.join("ca.key");

    // This file exists only while the two halves are written. It distinguishes a first start that
    // was interrupted, whose key signed nothing, from a CA that lost its certificate.
    let in_progress = dir.join("ca.creating");
    let is_leftover = |path: &Path| path == key && in_progress.exists();

    for entry in fs::read_dir(dir).map_err(|error| at(dir, error))? {
        let path = entry.map_err(|error| at(dir, error))?.path();
        let is_credential = path.extension().is_some_and(|kind| kind == "crt" || kind == "key");
        if is_credential && !is_leftover(&path) {
            return Err(ClusterError::MissingCa(if cert.exists() { key } else { cert }));
        }
    }

    let authority = Authority::generate("ironclad-ca", now)?;
    write_file(&in_progress, "")?;
    write_pair(dir, "ca", authority.pair())?;
    fs::remove_file(&in_progress).map_err(|error| at(&in_progress, error))?;
    Ok(authority)
}

fn due(cert: &str) -> Option<i64> {
    life(cert).ok().map(|(from, until)| from + (until - from) / 10 * 7)
}

fn at(path: &Path, error: std::io::Error) -> ClusterError {
    ClusterError::File { path: path.to_owned(), error }
}

/// The certificate and key called `name` in `dir`, if both are there.
///
/// # Errors
/// When they cannot be read.
pub fn read_pair(dir: &Path, name: &str) -> Result<Option<Pair>, ClusterError> {
    let (cert, key) = (dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")));
    if !cert.exists() || !key.exists() {
        return Ok(None);
    }
    Ok(Some(Pair {
        cert: fs::read_to_string(&cert).map_err(|e| at(&cert, e))?,
        key: fs::read_to_string(&key).map_err(|e| at(&key, e))?,
    }))
}

/// Writes a certificate and its key into `dir`, where [`read_pair`] finds them.
///
/// # Errors
/// When a file cannot be written.
pub fn write_pair(dir: &Path, name: &str, pair: &Pair) -> Result<(), ClusterError> {
    write_file(&dir.join(format!("{name}.key")), &pair.key)?;
    write_file(&dir.join(format!("{name}.crt")), &pair.cert)
}

/// Writes a file that only its owner reads, whole or not at all.
///
/// # Errors
/// When it cannot be written.
pub fn write_file(path: &Path, text: &str) -> Result<(), ClusterError> {
    let temporary = path.with_extension("new");
    let result = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)
        .and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_all()
        })
        .and_then(|()| fs::rename(&temporary, path))
        .and_then(|()| {
            // The rename is durable only once the directory is synced.
            let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
            fs::File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
        });
    result.map_err(|e| at(path, e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_made_once_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let first = Cluster::open(dir.path(), 1_790_000_000).unwrap();
        first.components().unwrap();
        let second = Cluster::open(dir.path(), 1_790_000_001).unwrap();
        assert_eq!(first.ca(), second.ca());
        let admin = Subject::client("x", None);
        assert_eq!(
            first.pair("admin", &admin, false).unwrap(),
            second.pair("admin", &admin, false).unwrap()
        );
        let year_later = Cluster::open(dir.path(), 1_790_000_000 + 300 * 86_400).unwrap();
        let renewed = year_later.pair("admin", &admin, false).unwrap();
        assert_ne!(renewed, second.pair("x", &admin, false).unwrap());
        assert!(life(&renewed.cert).unwrap().1 > 1_790_000_000 + 366 * 86_400);
        let mode = fs::metadata(first.path("ca.key")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn missing_ca_files_are_never_replaced() {
        for missing in [&["ca.key"][..], &["ca.crt"], &["ca.crt", "ca.key"]] {
            let dir = tempfile::tempdir().unwrap();
            let cluster = Cluster::open(dir.path(), 1_790_000_000).unwrap();
            cluster.pair("admin", &Subject::client("admin", None), false).unwrap();
            for name in missing {
                fs::remove_file(dir.path().join(name)).unwrap();
            }

            let error = Cluster::open(dir.path(), 1_790_000_000).unwrap_err();

            assert!(error.to_string().contains(&format!("{} is missing", missing[0])), "{error}");
            assert!(missing.iter().all(|name| !dir.path().join(name).exists()));
        }
    }

    #[test]
    fn key_of_another_ca_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        Cluster::open(dir.path(), 1_790_000_000).unwrap();
        let other = Authority::generate("other", 1_790_000_000).unwrap();
        write_file(&dir.path().join("ca.key"), &other.pair().key).unwrap();

        let error = Cluster::open(dir.path(), 1_790_000_000).unwrap_err();

        assert!(matches!(error, ClusterError::InvalidCa { .. }), "{error}");
    }

    #[test]
    fn interrupted_ca_creation_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["ca.creating", "ca.key"] {
            fs::write(dir.path().join(name), "").unwrap();
        }

        Cluster::open(dir.path(), 1_790_000_000).unwrap();

        assert!(!dir.path().join("ca.creating").exists());
    }
}
