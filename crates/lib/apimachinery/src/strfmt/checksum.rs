//! Formats that end in a check digit: ISBNs and credit card numbers.

/// The leading digits and the length of the card numbers of each known issuer.
const CARD_ISSUERS: [(&[&str], usize); 4] = [
    (&["4"], 13),
    (&["300", "301", "302", "303", "304", "305", "36", "38"], 14),
    (&["1800", "2131", "34", "37"], 15),
    (&["35", "4", "51", "52", "53", "54", "55", "6011", "65"], 16),
];

/// Checks the issuer and the Luhn sum. Characters other than digits are ignored.
pub(super) fn is_credit_card(text: &str) -> bool {
    let number: String = text.chars().filter(char::is_ascii_digit).collect();
    let has_issuer = CARD_ISSUERS.iter().any(|(prefixes, length)| {
        number.len() == *length && prefixes.iter().any(|prefix| number.starts_with(prefix))
    });

    let terms = number.bytes().rev().zip([1, 2].into_iter().cycle()).map(|(digit, weight)| {
        let product = u32::from(digit - b'0') * weight;
        product / 10 + product % 10
    });
    has_issuer && terms.sum::<u32>().is_multiple_of(10)
}

pub(super) fn is_isbn10(text: &str) -> bool {
    let terms = isbn_symbols(text).zip(1..).map(|(symbol, weight)| match (symbol, weight) {
        ('X', 10) => Some(10 * weight),
        _ => Some(symbol.to_digit(10)? * weight),
    });
    isbn_symbols(text).count() == 10
        && terms.sum::<Option<u32>>().is_some_and(|sum| sum.is_multiple_of(11))
}

pub(super) fn is_isbn13(text: &str) -> bool {
    let terms = isbn_symbols(text)
        .zip([1, 3].into_iter().cycle())
        .map(|(symbol, weight)| Some(symbol.to_digit(10)? * weight));
    isbn_symbols(text).count() == 13
        && terms.sum::<Option<u32>>().is_some_and(|sum| sum.is_multiple_of(10))
}

fn isbn_symbols(text: &str) -> impl Iterator<Item = char> {
    text.chars().filter(|c| *c != '-' && !c.is_ascii_whitespace())
}
