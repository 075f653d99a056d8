//! Expressions and their values.

use proptest::prelude::*;

use super::*;
use apimachinery::json;

fn run(text: &str) -> Result<Val> {
    let device = json!({"driver": "gpu.example.com", "cores": 4, "tags": ["a", "b"]});
    let open =
        Val::map([("known".to_owned(), Val::map([("x".to_owned(), Val::Int(1))], false))], true);
    Program::compile(text, &["device", "open"])?
        .run(&[("device", (&device).into()), ("open", open)])
}

#[test]
fn expressions_have_the_values_that_the_language_says() {
    for text in [
        "1 + 2 * 3 == 7 && (1 + 2) * 3 == 9",
        "-9223372036854775808 < 0 && 0x10 == 16 && 7 / 2 == 3 && -7 % 3 == -1",
        "1.5 + .5 == 2.0 && 1e3 == 1000.0 && 2 == 2.0 && 3u > 2",
        "'a' + \"b\" == r'ab' && '\\u0041\\n' == \"A\\n\" && '''a'b''' == \"a'b\" && b'\\xff' != b'a'",
        "true ? !false : 1 / 0 == 1",
        "1 / 0 == 1 || true",
        "!(false && 1 / 0 == 1)",
        "device.driver == 'gpu.example.com' && device['cores'] >= 4 && 'cores' in device",
        "has(device.cores) && !has(device.none) && 'b' in device.tags && !(3 in [1, 2])",
        "device.tags.all(t, t.size() == 1) && device.tags.exists(t, t == 'b')",
        "[1, 2, 3].filter(i, i > 1).map(i, i * 2) == [4, 6] && [1, 2].map(i, i > 1, i + 1) == [3]",
        "[1, 2, 3].exists_one(i, i > 2) && {'a': 1, 'b': 2}.all(k, k < 'c') && {1: 'x'}[1u] == 'x'",
        "[5, 6].all(i, v, v == i + 5) && {'a': 1}.exists(k, v, k == 'a' && v == 1) && [1, 2].existsOne(i, v, i == 1)",
        "[5, 6].transformList(i, v, i + v) == [5, 7] && [5, 6].transformList(i, v, i > 0, v) == [6]",
        "{'a': 1, 'b': 2}.transformMap(k, v, v > 1, v * 2) == {'b': 4} && ['x'].transformMap(i, v, v) == {0: 'x'}",
        "{'a': 'b'}.transformMapEntry(k, v, {v: k}) == {'b': 'a'}",
        "cel.bind(d, device.driver, d.startsWith('gpu.') && d.endsWith('.com') && d.contains('example'))",
        "'abc'.matches('^a.c$') && 'a,b'.split(',') == ['a', 'b'] && ['a', 'b'].join('-') == 'a-b'",
        "'héllo'.substring(1, 3) == 'él' && 'aBc'.lowerAscii() == 'abc' && 'abc'.indexOf('c') == 2",
        "'aaa'.replace('a', 'b', 2) == 'bba' && 'abc'.charAt(1) == 'b' && ' a '.trim() == 'a'",
        "[3, 1, 2].max() == 3 && [3, 1, 2].min() == 1 && [1, 2].sum() == 3 && [1, 2].isSorted()",
        "quantity('1Gi').compareTo(quantity('1024Mi')) == 0 && quantity('2').isGreaterThan(quantity('1500m'))",
        "quantity('1').add(quantity('1')).asInteger() == 2 && !isQuantity('x') && quantity('-1').sign() == -1",
        "semver('1.10.0').isGreaterThan(semver('1.9.0')) && semver('1.0.0-rc.1').isLessThan(semver('1.0.0'))",
        "semver('v1.2', true).minor() == 2 && !isSemver('1.2') && semver('1.2.3') == semver('1.2.3')",
        "device.?none.orValue('x') == 'x' && device.?driver.hasValue() && device[?'cores'].orValue(1) == 4",
        "open.other.?x.orValue(0) == 0 && open.known.x == 1 && !('other' in open) && !has(open.other)",
        "int('5') == 5 && string(5) == '5' && double(1) == 1.0 && bool('true') && size('abc') == 3",
        "has(optional.of(device).cores) && !has(device.?none.x) && !optional.ofNonZeroValue('').hasValue()",
        "device.?cores.optMap(n, n + 1).value() == 5 && !device.?cores.optFlatMap(n, device.?none).hasValue()",
        "[2, 1, 2].distinct().sort().reverse() == [2, 1] && [[1], [2, 3]].flatten().slice(1, 3) == [2, 3]",
        "['bb', 'c'].sortBy(t, t.size()).first().value() == 'c' && lists.range(3).last().value() == 2",
        "lists.range(2000).all(i, 'a'.matches('a')) && isURL('https://a/{b} c') && !isURL('https://a b')",
        "!format.dns1123LabelPrefix().validate('a-').hasValue()",
        "null == null // a comment\n && true",
    ] {
        assert_eq!(run(text), Ok(Val::Bool(true)), "{text}");
    }
}

#[test]
fn what_is_no_expression_says_where() {
    let values = "'.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}";
    let no_value =
        format!("mismatched input '<EOF>' expecting {{'[', '{{', '(', {values}\n | 1 +\n | ...^");
    let no_argument = format!(
        "mismatched input '<EOF>' expecting {{'[', '{{', '(', ')', {values}\n | bad(\n | ....^"
    );
    for (text, wanted) in [
        (
            "other == 1",
            "1:1: undeclared reference to 'other' (in container '')\n | other == 1\n | ^",
        ),
        (
            "1 +\n nope(1)",
            "2:2: undeclared reference to 'nope' (in container '')\n |  nope(1)\n | .^",
        ),
        ("1 +", &format!("1:4: Syntax error: {no_value}")),
        ("bad(", &format!("1:5: Syntax error: {no_argument}")),
        ("(1", "1:3: Syntax error: unexpected '<EOF>'\n | (1\n | ..^"),
        ("1 = 1", "1:3: Syntax error: unexpected '='\n | 1 = 1\n | ..^"),
        ("'a", "1:1: Syntax error: unterminated string\n | 'a\n | ^"),
        ("has(device)", "1:1: invalid argument to has() macro\n | has(device)\n | ^"),
    ] {
        assert_eq!(run(text), Err(Error(format!("ERROR: <input>:{wanted}"))), "{text}");
    }
}

#[test]
fn what_does_not_work_says_why() {
    for (text, wanted) in [
        ("device.none == 1", "no such key: none"),
        ("device.tags[2]", "index out of bounds: 2"),
        ("1 + 'a'", "no such overload"),
        ("'a' < 1", "no such overload"),
        ("9223372036854775807 + 1", "integer overflow"),
        ("1 / 0", "division by zero"),
        ("open.known.y", "no such key: y"),
    ] {
        assert_eq!(run(text), Err(Error(wanted.to_owned())), "{text}");
    }
}

#[test]
fn libraries_know_times_addresses_urls_and_formats() {
    for text in [
        "duration('1h30m') > duration('89m') && duration('-1.5s') + duration('1500ms') == duration('0s')",
        "timestamp('2024-02-29T12:00:00Z') - duration('24h') == timestamp('2024-02-28T13:00:00+01:00')",
        "timestamp('2024-02-29T23:30:00Z').getDate('+01:00') == 1 && duration('90m').getHours() == 1",
        "timestamp('2024-02-29T23:30:00Z').getDayOfWeek() == 4 && string(duration('1m')) == '60s'",
        "isIP('::1') && ip('127.0.0.1').isLoopback() && ip('fe80::1').family() == 6 && !ip.isCanonical('::0001')",
        "cidr('10.0.0.0/8').containsIP('10.1.2.3') && !cidr('10.0.0.0/8').containsCIDR('0.0.0.0/0')",
        "cidr('10.1.2.3/8').masked() == cidr('10.0.0.0/8') && cidr('::/0').containsIP(ip('fe80::1'))",
        "url('https://a.b:80/p/q?x=1&x=2').getHostname() == 'a.b' && url('https://a.b:80/p').getPort() == '80'",
        "url('https://a.b/p?x=1&x=2').getQuery() == {'x': ['1', '2']} && isURL('/p') && !isURL('a b')",
        "!format.dns1123Label().validate('a-b').hasValue() && format.named('uuid').hasValue()",
        "format.dns1123Label().validate('A').value()[0].contains('lowercase')",
        "sets.contains([1, 2, 3], [3, 1]) && sets.equivalent([1, 1], [1]) && !sets.intersects([1], [2])",
        "'%s has %d, %.1f%%'.format([['a', 'b'], 2, 99.5]) == '[a, b] has 2, 99.5%'",
        "type(1) == int && type('a') == string && type(device.tags) == list && type(1) != type(1.0)",
        "'a1b22'.findAll('[0-9]+') == ['1', '22'] && [1].all(ip, ip == 1)",
    ] {
        assert_eq!(run(text), Ok(Val::Bool(true)), "{text}");
    }
}

/// Rules of widely used definitions (Gateway API and others), in their own words.
#[test]
fn rules_that_others_write_are_read() {
    for text in [
        r#"(self.type in ['Exact','PathPrefix']) ? self.value.matches(r"""^(?:[-A-Za-z0-9/._~!$&'()*+,;=:@]|[%][0-9a-fA-F]{2})+$""") : true"#,
        "self.all(l, l.protocol in ['HTTP', 'TCP', 'UDP'] ? !has(l.tls) : true)",
        "self.all(l1, self.exists_one(l2, l1.port == l2.port && (has(l1.hostname) && has(l2.hostname) ? l1.hostname == \
         l2.hostname : !has(l1.hostname) && !has(l2.hostname))))",
        "!(has(self.request) && has(self.backendRequest) && duration(self.request) != duration('0s') && \
         duration(self.backendRequest) > duration(self.request))",
        "self.filter(f, f.type == 'RequestRedirect').size() <= 1",
        "has(self.a) && self.a.exists(k, k == 'v') && !matches(self.a['v'], 'v1.[0-4].\\\\d+')",
        "(self.size() == 0 || isIP(self)) ? true : !format.dns1123Subdomain().validate(self).hasValue()",
        "oldSelf.hasValue() || self.?x.orValue('') != \"\"",
    ] {
        let read = Program::compile(text, &["self", "oldSelf"]);
        assert!(read.is_ok(), "{text}: {read:?}");
    }
}

#[test]
fn objects_are_written_by_those_who_may() {
    let text = "Object{metadata: Object.metadata{labels: {'a': 'b'}}, list: [JSONPatch{op: 'add', \
                path: '/x/' + jsonpatch.escapeKey('a/b~')}], n: 1}";
    let made = Program::compile(text, &["Object", "JSONPatch"]).unwrap().run(&[]).unwrap();
    let wanted = json!({"list": [{"op": "add", "path": "/x/a~1b~0"}], "metadata": {"labels": {"a": "b"}}, "n": 1});
    assert_eq!(made.value(), Ok(wanted));
    assert!(run(text).is_err());
    // Each list holds the one before it eight times.
    let grown =
        (0..12).fold("[1]".to_owned(), |list, _| format!("cel.bind(a, {list}, [a,a,a,a,a,a,a,a])"));
    assert_eq!(run(&grown).unwrap().value(), fail("the value is too large"));
}

#[test]
fn expressions_that_are_too_deep_or_too_long_are_given_up() {
    let deep = format!("{}1{}", "(".repeat(5000), ")".repeat(5000));
    assert!(run(&deep).unwrap_err().0.contains("recursion limit"));
    let list = format!("[{}]", "1,".repeat(200));
    let long = format!("{list}.all(a, {list}.all(b, {list}.all(c, a + b + c > 0)))");
    assert!(run(&long).unwrap_err().0.contains("cost limit"));
}

/// As long as an expression may be in Kubernetes.
const LENGTH_MAX: usize = 10 * 1024;

/// So often that the whole is as long as may be.
fn longest(before: &str, middle: &str, after: &str) -> String {
    let n = (LENGTH_MAX - middle.len()) / (before.len() + after.len());
    format!("{}{middle}{}", before.repeat(n), after.repeat(n))
}

#[test]
fn chains_are_as_long_as_an_expression_may_be() {
    for (before, middle, after) in [
        ("!", "true", ""),
        ("-", "1", ""),
        ("", "1", "+1"),
        ("", "true", "&&true"),
        ("", "false", "||true"),
        ("", "open", ".?a"),
        ("", "open", "[?'a']"),
        ("", "'a'", ".trim()"),
        ("", "[1]", ".filter(a, true)"),
        ("false ? 1 : ", "2", ""),
    ] {
        let text = longest(before, middle, after);
        assert!(run(&text).is_ok(), "{before}{middle}{after}: {:?}", run(&text));
    }
}

/// A tree is read, walked and given up by recursion: one that is as deep as may be has to fit on the stack of a test,
/// which has 2 MiB, without optimisation.
#[test]
fn nested_expressions_fit_on_a_stack() {
    let nested = |n: usize| format!("{}true{}", "(".repeat(n), ")".repeat(n));
    assert_eq!(run(&nested(249)), Ok(Val::Bool(true)));
    assert!(run(&nested(250)).unwrap_err().0.contains("recursion limit exceeded: 250"));
    for (before, middle, after) in [
        ("!(", "true", ")"),
        ("[", "1", "]"),
        ("{1:", "1", "}"),
        ("dyn(", "1", ")"),
        ("'a'.contains(", "'a'", ")"),
        ("[1].map(a,", "a", ")"),
        ("cel.bind(a,[1],", "a", ")"),
        ("open[", "'a'", "]"),
        ("true?1:0||1&&0<0+0*-(", "1", ")"),
        ("true?!!(", "1", "):1"),
        ("false||true&&1<1+1*-(", "1", ")"),
    ] {
        for n in [50, 120, 249, 400] {
            let _value = run(&format!("{}{middle}{}", before.repeat(n), after.repeat(n)));
        }
        let _value = run(&longest(before, middle, after));
    }
}

/// Values that double in size or in parts with each step would fill the memory, or take for ever to compare.
#[test]
fn values_that_grow_are_given_up() {
    for text in [
        "[1]".to_owned()
            + &".map(a, [a, a])".repeat(60)
            + " == [1]"
            + &".map(a, [a, a])".repeat(60),
        "['aaaaaaaa']".to_owned() + &".map(a, a + a)".repeat(60),
        "['aaaaaaaa']".to_owned() + &".map(a, a.replace('a', a))".repeat(60),
        "['aaaaaaaa']".to_owned() + &".map(a, [a, a, a].join(a))".repeat(60),
        "['aaaaaaaa']".to_owned() + &".map(a, a.split('').join(a))".repeat(60),
        format!("[{}].exists(a, 'a'.matches('(a|b){{500}}'))", "1,".repeat(4000)),
    ] {
        let error = run(&text).unwrap_err();
        assert!(error.0.contains("cost limit"), "{text}: {error:?}");
    }
}

proptest! {
    /// Whatever is written, there is a value or an error.
    #[test]
    fn nothing_panics(text in "[a-z0-9 ().,?:\\[\\]{}'\"+*/%<>=!&|\\\\-]{0,40}") {
        let _unused = run(&text);
    }

    /// Numbers are read as they are written, and compare as they do elsewhere.
    #[test]
    fn numbers_are_numbers(a: i64, b: i64) {
        prop_assert_eq!(run(&format!("{a} < {b}")), Ok(Val::Bool(a < b)));
        prop_assert_eq!(run(&format!("{a} == {b}")), Ok(Val::Bool(a == b)));
    }
}
