//! Image references, such as `registry.example/team/web:1`.
//!
//! Upstream: `github.com/distribution/reference`.

const DOCKER_HUB: &str = "docker.io";
const MAX_TAG_BYTES: usize = 128;

pub(crate) fn is_tag(tag: &str) -> bool {
    let is_word_byte = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    tag.len() <= MAX_TAG_BYTES
        && tag.bytes().next().is_some_and(is_word_byte)
        && tag.bytes().all(|b| is_word_byte(b) || b == b'.' || b == b'-')
}

pub(crate) fn is_path_component(part: &str) -> bool {
    let is_lowercase = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let ends = [part.bytes().next(), part.bytes().last()];
    ends.iter().all(|end| end.is_some_and(is_lowercase))
        && part.bytes().all(|b| is_lowercase(b) || b"._-".contains(&b))
}

/// Returns the suffix for the invalid reference error if the repository has uppercase letters, and
/// otherwise an empty string.
#[must_use]
pub fn uppercase_error_suffix(text: &str) -> String {
    let is_lowercase = |part: &str| !part.contains(|c: char| c.is_ascii_uppercase());
    let is_host =
        |head: &str| head.contains(['.', ':']) || head == "localhost" || !is_lowercase(head);
    let rest =
        text.split_once('/').filter(|(head, _)| is_host(head)).map_or(text, |(_, rest)| rest);
    let path = rest.split(':').next().unwrap_or(rest);

    if is_lowercase(path) {
        return String::new();
    }

    format!(": repository name ({path}) must be lowercase")
}

/// Returns whether `text` is a valid image reference: `[host[:port]/]path[:tag][@digest]` with a
/// lowercase path.
#[must_use]
pub fn is_valid_reference(text: &str) -> bool {
    let (name, digest) = text.split_once('@').map_or((text, None), |(n, d)| (n, Some(d)));
    let is_hex_digest = |h: &str| h.len() >= 32 && h.bytes().all(|b| b.is_ascii_hexdigit());
    let (path, tag) = match name.rsplit_once(':') {
        Some((path, tag)) if !tag.contains('/') => (path, Some(tag)),
        _ => (name, None),
    };

    let (head, rest) = path.split_once('/').unwrap_or(("", path));
    let is_host = head.contains(['.', ':']) || head == "localhost";
    let is_host_byte = |b: u8| b.is_ascii_alphanumeric() || b".-:[]".contains(&b);

    let path = if is_host { rest } else { path };
    tag.is_none_or(is_tag)
        && digest.is_none_or(|d| d.split_once(':').is_some_and(|(_, h)| is_hex_digest(h)))
        && (!is_host || head.bytes().all(is_host_byte))
        && path.split('/').all(is_path_component)
}

/// Adds the default registry and tag to an image reference, giving the name that the runtime
/// stores.
#[must_use]
pub fn normalize_reference(name: &str) -> String {
    let (head, rest) = name.split_once('/').unwrap_or(("", name));
    let has_host = head.contains(['.', ':']) || head == "localhost";
    let (host, path) = match head {
        "index.docker.io" => (DOCKER_HUB, rest),
        _ if has_host => (head, rest),
        _ => (DOCKER_HUB, name),
    };
    let is_official = host == DOCKER_HUB && !path.contains('/');
    let full = format!("{host}/{}{path}", if is_official { "library/" } else { "" });

    let last = full.rsplit('/').next().unwrap_or_default();
    if last.contains([':', '@']) { full } else { format!("{full}:latest") }
}

/// Returns a reference without its tag and digest.
#[must_use]
pub fn repository_of(reference: &str) -> &str {
    let name = reference.split('@').next().unwrap_or(reference);
    match name.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => name,
        _ => name,
    }
}

/// Like [`normalize_reference`], but drops a tag that comes with a digest, as a pull does.
#[must_use]
pub fn canonical_reference(name: &str) -> String {
    let name = normalize_reference(name);
    match name.split_once('@') {
        Some((_, digest)) => format!("{}@{digest}", repository_of(&name)),
        None => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_an_official_image_are_one_name() {
        for registry in ["", "docker.io/", "index.docker.io/"] {
            for path in ["redis:7", "library/redis:7"] {
                let name = normalize_reference(&format!("{registry}{path}"));
                assert_eq!(name, "docker.io/library/redis:7", "{registry}{path}");
            }
        }
        assert_eq!(normalize_reference("quay.io/redis"), "quay.io/redis:latest");
    }

    #[test]
    fn image_references_are_validated() {
        let digest = format!("a/b:1@sha256:{}", "0a".repeat(32));
        for good in ["busybox", "a/b_c:1.2-x", "localhost:5000/a", "Host.example/a/b:T", &digest] {
            assert!(is_valid_reference(good), "{good}");
        }
        for bad in ["", "Upper", "a b", "a/", "a:", "a//b", "a:b c", "a@sha256:zz", "x/INVALID"] {
            assert!(!is_valid_reference(bad), "{bad}");
        }
    }

    #[test]
    fn image_references_are_normalized() {
        for (short, full) in [
            ("busybox", "docker.io/library/busybox:latest"),
            ("ironclad/demo:1", "docker.io/ironclad/demo:1"),
            ("localhost:5000/a/b", "localhost:5000/a/b:latest"),
            ("registry.k8s.io/pause:3.10", "registry.k8s.io/pause:3.10"),
        ] {
            assert_eq!(normalize_reference(short), full);
        }
    }
}
