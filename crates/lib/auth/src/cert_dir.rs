//! The PKI directory of a cluster. Creates missing certificates and keys, and renews expiring ones.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use crate::ca_bundle;
use crate::identity::{MASTERS, User};
use crate::node_component::credential_id;
use crate::pki::{
    CertKeyPair, CertificateAuthority, LEAF_VALIDITY, PkiError, Subject, ValidityPeriod, has_host,
    validity_period,
};
use crate::previous_certificate::key_matches;
use crate::token::{TokenError, TokenSigner};

/// An error while reading or populating the PKI directory.
#[derive(Debug, thiserror::Error)]
pub enum CertDirError {
    /// A file could not be read or written.
    #[error("{path}: {error}")]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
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
    /// A certificate could not be issued or parsed.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The service account signing key could not be generated.
    #[error(transparent)]
    Token(#[from] TokenError),
}

/// The common name of a generated CA.
pub const CA_NAME: &str = "ironclad-ca";

/// The file with the CA's certificate as its predecessor signed it. It exists after a rotation.
pub const CROSS_SIGNED_CA_FILE: &str = "ca-cross-signed.crt";

/// The client certificates of the cluster's components: file name, user and group.
pub const COMPONENTS: [(&str, &str, Option<&str>); 6] = [
    ("admin", "kubernetes-admin", Some(MASTERS)),
    ("scheduler", "system:kube-scheduler", None),
    ("controller-manager", "system:kube-controller-manager", None),
    ("proxy", "system:kube-proxy", None),
    ("dns", "system:serviceaccount:kube-system:dns", None),
    ("ingress", crate::identity::INGRESS_USER, None),
];

/// Subject alternative names in every API server certificate.
pub const API_HOSTS: [&str; 6] = [
    "localhost",
    "127.0.0.1",
    "kubernetes",
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
];

/// A directory of certificates and keys, with its CA.
#[derive(Debug)]
pub struct CertDir {
    dir: PathBuf,
    certificate_authority: CertificateAuthority,
    /// The certificates that follow a serving certificate, as PEM.
    chain: String,
    now: i64,
}

impl CertDir {
    /// Opens the PKI directory `dir`. Creates it, with a new CA, only if it has never been used.
    /// `now` is in Unix seconds. A generated CA that is not valid at that time gets a new certificate
    /// for the same key.
    ///
    /// # Errors
    ///
    /// Returns `MissingCa` or `InvalidCa` instead of replacing a CA, and `File` if a file cannot be
    /// read or written.
    pub fn open(dir: &Path, now: i64) -> Result<Self, CertDirError> {
        fs::create_dir_all(dir).map_err(|e| file_error(dir, e))?;
        let metadata = fs::metadata(dir).map_err(|e| file_error(dir, e))?;
        if metadata.mode() & 0o777 != 0o700 && !is_shared_with_service(&metadata) {
            fs::set_permissions(dir, Permissions::from_mode(0o700))
                .map_err(|e| file_error(dir, e))?;
        }

        let mut certificate_authority = match read_pair(dir, "ca")? {
            Some(pair) => CertificateAuthority::load(&pair)
                .map_err(|error| CertDirError::InvalidCa { dir: dir.to_owned(), error })?,
            None => create_ca(dir, now)?,
        };

        if let Some(extended) = certificate_authority.extend_validity(CA_NAME, now)? {
            write_file(&dir.join("ca.crt"), &extended.pair().cert)?;
            certificate_authority = extended;
        }

        // The file may be left over from another CA, after a restore.
        let mut chain = fs::read_to_string(dir.join(CROSS_SIGNED_CA_FILE)).unwrap_or_default();
        if !ca_bundle::share_a_ca(&chain, certificate_authority.certificate()) {
            chain.clear();
        }
        chain.push_str(&certificate_authority.pair().cert);

        Ok(Self { dir: dir.to_owned(), certificate_authority, chain, now })
    }

    /// Returns the path of a file in the directory.
    #[must_use]
    pub fn path(&self, file: &str) -> PathBuf {
        self.dir.join(file)
    }

    /// Returns the CA that signs.
    #[must_use]
    pub fn signer(&self) -> &CertificateAuthority {
        &self.certificate_authority
    }

    /// Returns the bundle of trusted CA certificates as PEM.
    #[must_use]
    pub fn ca(&self) -> &str {
        &self.certificate_authority.pair().cert
    }

    /// Returns the certificate and key called `name`. Issues them for `subject` if they are missing
    /// or not [current](Self::is_current).
    ///
    /// # Errors
    ///
    /// Fails if the certificate cannot be issued or written.
    pub fn ensure_certificate(
        &self,
        name: &str,
        subject: &Subject,
    ) -> Result<CertKeyPair, CertDirError> {
        if let Some(pair) = read_pair(&self.dir, name)?
            && self.is_current(&pair, subject)
        {
            return Ok(pair);
        }

        self.reissue_certificate(name, subject)
    }

    /// Issues the certificate and key called `name` for `subject`, replacing any existing ones.
    /// Servers use this, because their hosts may have changed.
    ///
    /// # Errors
    ///
    /// Fails if the certificate cannot be issued or written.
    pub fn reissue_certificate(
        &self,
        name: &str,
        subject: &Subject,
    ) -> Result<CertKeyPair, CertDirError> {
        let pair = self.issue(subject)?;
        write_pair(&self.dir, name, &pair)?;
        Ok(pair)
    }

    /// Issues a certificate for `subject` without writing it to the directory.
    ///
    /// # Errors
    ///
    /// Fails if a host is not a valid subject alternative name.
    pub fn issue(&self, subject: &Subject) -> Result<CertKeyPair, CertDirError> {
        let mut pair = self.certificate_authority.issue(subject, self.now, LEAF_VALIDITY)?;
        if !subject.hosts.is_empty() {
            pair.cert = pair.cert.replace(self.ca(), &self.chain);
        }

        Ok(pair)
    }

    /// Returns whether `pair` can stay in use: it is within the first 70% of its validity, comes
    /// from the CA that signs now, and has the subject's ID and hosts, and the current chain.
    #[must_use]
    pub fn is_current(&self, pair: &CertKeyPair, subject: &Subject) -> bool {
        usable_period(&pair.cert).is_some_and(|period| period.contains(&self.now))
            && ca_bundle::is_issued_by(&pair.cert, self.certificate_authority.certificate())
            && key_matches(pair)
            && subject.credential_id.iter().all(|id| has_credential_id(&pair.cert, id))
            && subject.hosts.iter().all(|host| has_host(&pair.cert, host))
            && (subject.hosts.is_empty() || pair.cert.ends_with(&self.chain))
    }

    /// Ensures that the certificates of all `COMPONENTS` and the service account signing key exist.
    ///
    /// # Errors
    ///
    /// Fails if one cannot be generated or written.
    pub fn ensure_component_credentials(&self) -> Result<(), CertDirError> {
        for (file, user, group) in COMPONENTS {
            self.ensure_certificate(file, &Subject::client(user, group))?;
        }

        let key = self.path("sa.key");
        if !key.exists() {
            write_file(&key, &TokenSigner::generate_key()?)?;
        }

        Ok(())
    }
}

/// Creates the CA in `dir`, unless there is any trace of an earlier one.
fn create_ca(dir: &Path, now: i64) -> Result<CertificateAuthority, CertDirError> {
    let cert = dir.join("ca.crt");
    let key = dir.join("ca.key");

    // This file exists only while the two halves are written. It distinguishes a first start that
    // was interrupted, whose key signed nothing, from a CA that lost its certificate.
    let in_progress = dir.join("ca.creating");
    let is_leftover = |path: &Path| path == key && in_progress.exists();

    for entry in fs::read_dir(dir).map_err(|error| file_error(dir, error))? {
        let path = entry.map_err(|error| file_error(dir, error))?.path();
        let is_credential = path.extension().is_some_and(|kind| kind == "crt" || kind == "key");
        if is_credential && !is_leftover(&path) {
            return Err(CertDirError::MissingCa(if cert.exists() { key } else { cert }));
        }
    }

    let certificate_authority = CertificateAuthority::generate(CA_NAME, now)?;
    write_file(&in_progress, "")?;
    write_pair(dir, "ca", certificate_authority.pair())?;
    fs::remove_file(&in_progress).map_err(|error| file_error(&in_progress, error))?;
    Ok(certificate_authority)
}

/// Returns the first 70% of a certificate's validity in Unix seconds, after which it is renewed.
/// Returns `None` if it cannot be parsed.
#[must_use]
pub fn usable_period(cert: &str) -> Option<Range<i64>> {
    validity_period(cert).ok().map(|ValidityPeriod { not_before, not_after }| {
        not_before..not_before + (not_after - not_before) / 10 * 7
    })
}

fn file_error(path: &Path, error: std::io::Error) -> CertDirError {
    CertDirError::File { path: path.to_owned(), error }
}

/// Reads `name.crt` and `name.key` from `dir`. Returns `None` unless both exist.
///
/// # Errors
///
/// Fails if a file cannot be read.
pub fn read_pair(dir: &Path, name: &str) -> Result<Option<CertKeyPair>, CertDirError> {
    let cert = dir.join(format!("{name}.crt"));
    let key = dir.join(format!("{name}.key"));
    if !cert.exists() || !key.exists() {
        return Ok(None);
    }

    Ok(Some(CertKeyPair {
        cert: fs::read_to_string(&cert).map_err(|e| file_error(&cert, e))?,
        key: fs::read_to_string(&key).map_err(|e| file_error(&key, e))?,
    }))
}

/// Writes `name.crt` and `name.key` to `dir`.
///
/// # Errors
///
/// Fails if a file cannot be written.
pub fn write_pair(dir: &Path, name: &str, pair: &CertKeyPair) -> Result<(), CertDirError> {
    write_file(&dir.join(format!("{name}.key")), &pair.key)?;
    write_file(&dir.join(format!("{name}.crt")), &pair.cert)
}

/// Returns whether root has shared a file or directory with one group and with nobody else, as
/// `ironclad install` does for the daemons that run as their own users.
fn is_shared_with_service(metadata: &fs::Metadata) -> bool {
    metadata.uid() == 0 && metadata.gid() != 0 && metadata.mode() & 0o027 == 0
}

/// Lets the service that could read the file at `path` also read its `replacement`.
fn keep_service_access(path: &Path, replacement: &fs::File) -> io::Result<()> {
    let is_readable = |old: &fs::Metadata| is_shared_with_service(old) && old.mode() & 0o040 != 0;
    let Some(old) = fs::metadata(path).ok().filter(is_readable) else { return Ok(()) };

    if replacement.metadata()?.uid() == 0 {
        std::os::unix::fs::fchown(replacement, None, Some(old.gid()))?;
        replacement.set_permissions(Permissions::from_mode(0o640))?;
    }
    Ok(())
}

/// Returns whether `path` still names the open `file`.
fn is_named(file: &fs::File, path: &Path) -> io::Result<bool> {
    let inode = file.metadata()?.ino();
    Ok(fs::symlink_metadata(path).is_ok_and(|named| named.ino() == inode))
}

/// Waits until the writer of the temporary file at `path` has finished, or deletes the file if that
/// writer was interrupted. A leftover is not reused, because it may have another file's group.
fn clear_temporary_file(path: &Path) -> io::Result<()> {
    let opened = match fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.is_file() => return fs::remove_file(path),
        _ => fs::File::open(path),
    };

    match opened {
        Ok(file) => {
            file.lock()?;
            if is_named(&file, path)? { fs::remove_file(path) } else { Ok(()) }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(_owned_by_another_user) => fs::remove_file(path),
    }
}

/// Creates an empty file with mode 0600. Other writers wait until it is unlocked.
fn create_temporary_file(path: &Path) -> io::Result<fs::File> {
    loop {
        match OpenOptions::new().write(true).create_new(true).mode(0o600).open(path) {
            Ok(file) => {
                // Before it is locked, another writer can mistake the file for a leftover.
                file.lock()?;
                if is_named(&file, path)? {
                    return Ok(file);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                clear_temporary_file(path)?;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Atomically writes a file with mode 0600. A file that root has shared with the group of a service
/// keeps that group and its read permission. Concurrent writers take turns.
///
/// # Errors
///
/// Fails if the file cannot be written or synced.
pub fn write_file(path: &Path, text: &str) -> Result<(), CertDirError> {
    // Each start writes the same files, and must succeed on a full disk.
    let is_private = |old: fs::Metadata| {
        old.is_file() && (old.mode() & 0o777 == 0o600 || is_shared_with_service(&old))
    };
    if fs::symlink_metadata(path).is_ok_and(is_private)
        && fs::read(path).is_ok_and(|old| old == text.as_bytes())
    {
        return Ok(());
    }

    let temporary = path.with_extension("new");
    let result = create_temporary_file(&temporary)
        .and_then(|mut file| {
            keep_service_access(path, &file)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temporary, path)?;

            // Closing is not enough: a process that is being spawned has a copy of the descriptor.
            file.unlock()
        })
        .and_then(|()| {
            // The rename is durable only once the directory is synced.
            let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
            fs::File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
        });

    result.map_err(|e| file_error(path, e))
}

fn has_credential_id(pem: &str, id: &str) -> bool {
    let user = crate::pki::der(pem).ok().and_then(|der| User::from_certificate(&der));
    user.is_some_and(|user| credential_id(&user.groups) == Some(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writers_never_publish_partial_or_foreign_contents() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("node.new"), "leftover of an interrupted write").unwrap();

        // Both files have the temporary name `node.new`.
        std::thread::scope(|scope| {
            for name in ["node.crt", "node.crt", "node.key", "node.key"] {
                let path = dir.path().join(name);
                scope.spawn(move || {
                    for _ in 0..50 {
                        write_file(&path, name).unwrap();
                        assert_eq!(fs::read_to_string(&path).unwrap(), name);
                    }
                });
            }
        });

        assert!(!dir.path().join("node.new").exists());
    }

    #[test]
    fn cert_dir_is_reused_and_certificates_renewed() {
        let dir = tempfile::tempdir().unwrap();
        let first = CertDir::open(dir.path(), 1_790_000_000).unwrap();
        first.ensure_component_credentials().unwrap();

        let second = CertDir::open(dir.path(), 1_790_000_001).unwrap();
        assert_eq!(first.ca(), second.ca());

        let admin = Subject::client("x", None);
        assert_eq!(
            first.ensure_certificate("admin", &admin).unwrap(),
            second.ensure_certificate("admin", &admin).unwrap()
        );

        let year_later = CertDir::open(dir.path(), 1_790_000_000 + 300 * 86_400).unwrap();
        let renewed = year_later.ensure_certificate("admin", &admin).unwrap();
        assert_ne!(renewed, second.ensure_certificate("x", &admin).unwrap());
        assert!(validity_period(&renewed.cert).unwrap().not_after > 1_790_000_000 + 366 * 86_400);

        let mode = fs::metadata(first.path("ca.key")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn wrong_clock_at_first_start_is_repaired_with_the_same_ca_key() {
        const NOW: i64 = 1_790_000_000;

        for wrong_time in [0, NOW + 2 * 3600, NOW - 400 * 86_400, NOW + 20 * 365 * 86_400] {
            let dir = tempfile::tempdir().unwrap();
            let admin = Subject::client("admin", None);
            let first = CertDir::open(dir.path(), wrong_time).unwrap();
            first.ensure_certificate("admin", &admin).unwrap();

            let second = CertDir::open(dir.path(), NOW).unwrap();
            let renewed = second.ensure_certificate("admin", &admin).unwrap();

            let ca_validity = validity_period(second.ca()).unwrap();
            assert!(ca_validity.contains(NOW) && ca_validity.contains(wrong_time), "{wrong_time}");
            assert!(validity_period(&renewed.cert).unwrap().contains(NOW), "{wrong_time}");

            let period = usable_period(&renewed.cert).unwrap();
            assert!(period.contains(&NOW) && !period.contains(&(NOW - 3600)), "{wrong_time}");

            let fingerprint = |pki: &CertDir| crate::pubkey_pin::fingerprint(pki.ca()).unwrap();
            assert_eq!(fingerprint(&first), fingerprint(&second));
        }
    }

    #[test]
    fn ca_supplied_by_the_user_is_never_reissued() {
        let dir = tempfile::tempdir().unwrap();
        let supplied = CertificateAuthority::generate("corporate", 0).unwrap();
        write_pair(dir.path(), "ca", supplied.pair()).unwrap();

        assert_eq!(CertDir::open(dir.path(), 1_790_000_000).unwrap().ca(), supplied.pair().cert);
    }

    #[test]
    fn serving_certificate_is_reissued_for_a_new_host() {
        let dir = tempfile::tempdir().unwrap();
        let pki = CertDir::open(dir.path(), 1_790_000_000).unwrap();
        let subject = Subject::client("server", None).serving(["a.example", "192.0.2.1"]);
        let first = pki.ensure_certificate("server", &subject).unwrap();
        assert_eq!(pki.ensure_certificate("server", &subject).unwrap(), first);

        let second = pki.ensure_certificate("server", &subject.serving(["2001:db8::1"])).unwrap();
        assert!(!has_host(&first.cert, "2001:db8::1") && has_host(&second.cert, "2001:db8::1"));
    }

    #[test]
    fn missing_ca_files_are_never_replaced() {
        for missing in [&["ca.key"][..], &["ca.crt"], &["ca.crt", "ca.key"]] {
            let dir = tempfile::tempdir().unwrap();
            let cluster = CertDir::open(dir.path(), 1_790_000_000).unwrap();
            cluster.ensure_certificate("admin", &Subject::client("admin", None)).unwrap();
            for name in missing {
                fs::remove_file(dir.path().join(name)).unwrap();
            }

            let error = CertDir::open(dir.path(), 1_790_000_000).unwrap_err();

            assert!(error.to_string().contains(&format!("{} is missing", missing[0])), "{error}");
            assert!(missing.iter().all(|name| !dir.path().join(name).exists()));
        }
    }

    #[test]
    fn key_of_another_ca_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        CertDir::open(dir.path(), 1_790_000_000).unwrap();
        let other = CertificateAuthority::generate("other", 1_790_000_000).unwrap();
        write_file(&dir.path().join("ca.key"), &other.pair().key).unwrap();

        let error = CertDir::open(dir.path(), 1_790_000_000).unwrap_err();

        assert!(matches!(error, CertDirError::InvalidCa { .. }), "{error}");
    }

    #[test]
    fn interrupted_ca_creation_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["ca.creating", "ca.key"] {
            fs::write(dir.path().join(name), "").unwrap();
        }

        CertDir::open(dir.path(), 1_790_000_000).unwrap();

        assert!(!dir.path().join("ca.creating").exists());
    }

    #[test]
    fn certificates_follow_the_signing_key_of_a_bundle() {
        const NOW: i64 = 1_790_000_000;
        let dir = tempfile::tempdir().unwrap();
        let subject = Subject::client("server", None).serving(["a.example"]);
        let pki = CertDir::open(dir.path(), NOW).unwrap();
        let old_ca = pki.ca().to_owned();
        let new = pki.signer().generate_successor(CA_NAME, NOW).unwrap();
        let ensure = |now| CertDir::open(dir.path(), now)?.ensure_certificate("server", &subject);

        // The bundle is written before the key, so its order must not decide who signs.
        write_file(&pki.path("ca.crt"), &format!("{}{old_ca}", new.pair.cert)).unwrap();
        write_file(&pki.path(CROSS_SIGNED_CA_FILE), &new.cross_signed).unwrap();
        let before = ensure(NOW).unwrap().cert;
        assert!(ca_bundle::is_issued_by(&before, &old_ca) && !before.contains(&new.cross_signed));

        write_file(&pki.path("ca.key"), &new.pair.key).unwrap();
        let after = ensure(NOW).unwrap().cert;
        assert!(ca_bundle::is_issued_by(&after, &new.pair.cert));
        assert_eq!(ca_bundle::certificates(&after)[1], new.cross_signed);

        // Repairing the validity of the signer keeps the other CA.
        ensure(0).unwrap();
        let bundle = fs::read_to_string(pki.path("ca.crt")).unwrap();
        assert!(validity_period(&bundle).unwrap().contains(0) && bundle.ends_with(&old_ca));
    }
}
