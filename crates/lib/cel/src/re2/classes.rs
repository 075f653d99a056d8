//! The named character classes of Go's `regexp/syntax`, built from the tables of `regex-syntax`.

use std::sync::LazyLock;

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, HirKind};

/// The scripts that Go 1.26 resolves: those of Unicode 15.0 whose name is a single word.
const SCRIPTS: &str = "\
    Adlam Ahom Arabic Armenian Avestan Balinese Bamum Batak Bengali Bhaiksuki Bopomofo Brahmi \
    Braille Buginese Buhid Carian Chakma Cham Cherokee Chorasmian Common Coptic Cuneiform Cypriot \
    Cyrillic Deseret Devanagari Dogra Duployan Elbasan Elymaic Ethiopic Georgian Glagolitic \
    Gothic Grantha Greek Gujarati Gurmukhi Han Hangul Hanunoo Hatran Hebrew Hiragana Inherited \
    Javanese Kaithi Kannada Katakana Kawi Kharoshthi Khmer Khojki Khudawadi Lao Latin Lepcha \
    Limbu Lisu Lycian Lydian Mahajani Makasar Malayalam Mandaic Manichaean Marchen Medefaidrin \
    Miao Modi Mongolian Mro Multani Myanmar Nabataean Nandinagari Newa Nko Nushu Ogham Oriya \
    Osage Osmanya Palmyrene Phoenician Rejang Runic Samaritan Saurashtra Sharada Shavian Siddham \
    Sinhala Sogdian Soyombo Sundanese Syriac Tagalog Tagbanwa Takri Tamil Tangsa Tangut Telugu \
    Thaana Thai Tibetan Tifinagh Tirhuta Toto Ugaritic Vai Vithkuqi Wancho Yezidi Yi";

/// The code points that are unassigned in Unicode 15.0, the version that Go 1.26 implements.
static UNASSIGNED: LazyLock<ClassUnicode> =
    LazyLock::new(|| lookup(r"[\p{Cn}\P{Age=15.0}]").unwrap_or_else(ClassUnicode::empty));

/// The characters that case folding can affect.
pub(super) static FOLDABLE: LazyLock<ClassUnicode> = LazyLock::new(|| {
    lookup(r"[\p{Changes_When_Casemapped}&&\p{Age=15.0}]").unwrap_or_else(ClassUnicode::empty)
});

/// Returns the class `\d`, `\s` or `\w`. Unlike in Perl, they contain only ASCII characters.
pub(super) fn perl(letter: char) -> Option<ClassUnicode> {
    match letter {
        'd' => posix("digit"),
        's' => lookup(r"[\t\n\f\r ]"),
        'w' => posix("word"),
        _ => None,
    }
}

/// Returns the class `[:name:]`.
pub(super) fn posix(name: &str) -> Option<ClassUnicode> {
    regex_syntax::ast::ClassAsciiKind::from_name(name)?;
    lookup(&format!("[[:{name}:]]"))
}

/// Returns the general category or script `\p{name}`, ignoring case and separators in the name.
pub(super) fn unicode(name: &str) -> Option<ClassUnicode> {
    let name = name.replace(['_', '-', ' '], "").to_ascii_lowercase();

    // `regex-syntax` would ignore the prefix "is".
    if name.starts_with("is") || !name.bytes().all(|byte| byte.is_ascii_lowercase()) {
        return None;
    }
    if matches!(name.as_str(), "cs" | "surrogate") {
        return Some(ClassUnicode::empty());
    }

    let is_script = SCRIPTS.split(' ').any(|script| script.eq_ignore_ascii_case(&name));
    let property = if is_script { "Script" } else { "General_Category" };
    let mut class = lookup(&format!(r"\p{{{property}={name}}}"))?;
    match name.as_str() {
        "any" | "c" | "other" | "cn" | "unassigned" => class.union(&UNASSIGNED),
        _ => class.difference(&UNASSIGNED),
    }

    Some(class)
}

/// Returns the code points from `first` to `last` without surrogates, which no string contains.
pub(super) fn range(first: u32, last: u32) -> ClassUnicode {
    let first = char::from_u32(first).unwrap_or('\u{e000}');
    let last = char::from_u32(last).unwrap_or('\u{d7ff}');

    ClassUnicode::new((first <= last).then(|| ClassUnicodeRange::new(first, last)))
}

/// Returns all characters that are not in `class`.
pub(super) fn complement(class: &ClassUnicode) -> ClassUnicode {
    // `ClassUnicode::negate` mishandles ranges that only the surrogates separate.
    let mut all = range(0, char::MAX.into());
    all.difference(class);
    all
}

/// Evaluates a class in the syntax of the `regex` crate.
fn lookup(class: &str) -> Option<ClassUnicode> {
    match regex_syntax::parse(class).ok()?.into_kind() {
        HirKind::Class(Class::Unicode(class)) => Some(class),
        HirKind::Literal(literal) => {
            let only = str::from_utf8(&literal.0).ok()?.chars().next()?;
            Some(range(only.into(), only.into()))
        }
        _ => None,
    }
}
