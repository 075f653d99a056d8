//! Tests of the syntax, the matching semantics and the limits.

use super::*;

#[test]
fn patterns_match_as_in_go() {
    for (pattern, good, bad) in [
        (r"^\w{1,253}$", "a_1", "é"),
        (r"^[\w-.]+$", "a-b.c", "a b"),
        (r"^\d\D$", "1٣", "٣a"),
        (r"\s", "\x0c", "\x0b"),
        (r"\bpod", "épod", "ipod"),
        (r"^\Qa.\E[^\000-\037]$", "a.b", "aab"),
        (r"^{{.*}}$", "{{x}}", "{x}"),
        (r"^x{,2}y{01}$", "x{,2}y{01}", "xy"),
        (r"^[a[&&]+$", "a[&", "b"),
        (r"^[^][]\<\p{Lu}[[:lower:]]$", "a<Éb", "]<Éb"),
        (r"^(?i:ü[^k])x$", "Üax", "ü\u{212a}x"),
        (r"^\p{^greek}\p{Decimal Number}$", "a٣", "α1"),
        (r"^(?P<n>a)(?<n>[^\x{d800}-\x{dfff}])$", "aé", "aé\n"),
    ] {
        let regex = compile(pattern).unwrap();
        assert!(regex.is_match(good) && !regex.is_match(bad), "{pattern}");
    }
}

#[test]
fn invalid_patterns_get_the_messages_of_go() {
    for (pattern, message) in [
        ("^(?!kube-)", "invalid or unsupported Perl syntax: `(?!`"),
        ("(?x)a", "invalid or unsupported Perl syntax: `(?x`"),
        ("(?<=v)1", "invalid named capture: `(?<=v)1`"),
        (r"(.)\1", r"invalid escape sequence: `\1`"),
        (r"\u00e9", r"invalid escape sequence: `\u`"),
        (r"\p{Latn}", r"invalid character class range: `\p{Latn}`"),
        ("[9-0]", "invalid character class range: `9-0`"),
        ("v++", "invalid nested repetition operator: `++`"),
        (".{1,1024}", "invalid repeat count: `{1,1024}`"),
        ("(.{1,63}x){1,16}", "invalid repeat count: `{1,16}`"),
        ("*.com", "missing argument to repetition operator: `*`"),
        ("v[]", "missing closing ]: `[]`"),
        ("v(1", "missing closing ): `v(1`"),
        ("v1)", "unexpected ): `v1)`"),
        ("v\\", "trailing backslash at end of expression: ``"),
    ] {
        let error = compile(pattern).unwrap_err();
        assert_eq!(error.to_string(), format!("error parsing regexp: {message}"));
    }
}

#[test]
fn find_all_returns_slices_of_the_original_text() {
    let too_many_for_an_alphabet: String = ('一'..).take(200).collect();
    for (pattern, text, expected) in [
        (r"\pL+", "größe, 大小", &["größe", "大小"][..]),
        ("é*", "üééü", &["", "éé", ""]),
        (&format!("{too_many_for_an_alphabet}|é*"), "üééü", &["", "éé", ""]),
        ("a?a|a?b", "ab", &["a", "b"]),
        ("(?U)x+", "xx", &["x", "x"]),
    ] {
        assert_eq!(compile(pattern).unwrap().find_all(text).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn repeated_unicode_classes_stay_small() {
    let regex = compile(r"^[\p{L}\p{N}._-]{1,1000}$").unwrap();

    assert!(regex.is_match(&"ж".repeat(1000)));
    assert!(!regex.is_match(&"ж".repeat(1001)));
    assert!(!regex.is_match("ж€"));
    assert!(regex.memory_usage() < 1 << 20);
}

#[test]
fn hostile_patterns_are_rejected() {
    let nested = |depth: usize| "(a".repeat(depth) + &"|b)".repeat(depth);
    assert!(compile(&nested(125)).is_ok());

    for (pattern, kind) in [
        (nested(126), ErrorKind::TooDeep),
        ("(".repeat(5000), ErrorKind::TooDeep),
        ("a".repeat(1 << 20), ErrorKind::TooLarge),
        ("a{1000}".repeat(5000), ErrorKind::TooLarge),
        (r"\pL".repeat(5000), ErrorKind::TooLarge),
    ] {
        assert_eq!(compile(&pattern).unwrap_err().kind, kind);
    }
}

#[test]
fn cache_is_bounded() {
    let mut cache = Cache::default();
    for index in 0..2000 {
        cache.insert(&index.to_string(), compile("a"));
    }

    assert!(cache.results.len() <= MAX_CACHE_BYTES / MAX_LAZY_DFA_BYTES);
}
