//! End-to-end tests of CEL compilation and evaluation.

use proptest::prelude::*;

use super::*;
use apimachinery::json;

/// Compiles and evaluates `expression` with two variables: the JSON object `device`, and `open`, a
/// map in which unknown keys are not an error.
fn run(expression: &str) -> Result<Val> {
    let device = json!({"driver": "gpu.example.com", "cores": 4, "tags": ["a", "b"]});
    let open = Val::map_with_empty_default([(
        "known".to_owned(),
        Val::map([("x".to_owned(), Val::Int(1))]),
    )]);
    Program::compile(expression, &["device", "open"])?
        .run(&[("device", (&device).into()), ("open", open)])
}

#[test]
fn standard_expressions_evaluate_per_spec() {
    for expression in [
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
        assert_eq!(run(expression), Ok(Val::Bool(true)), "{expression}");
    }
}

#[test]
fn compile_errors_report_position() {
    let expected_tokens = "'.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}";
    let missing_operand_error = format!(
        "mismatched input '<EOF>' expecting {{'[', '{{', '(', {expected_tokens}\n | 1 +\n | ...^"
    );
    let missing_argument_error = format!(
        "mismatched input '<EOF>' expecting {{'[', '{{', '(', ')', {expected_tokens}\n | bad(\n | ....^"
    );

    // Columns: expression, expected error.
    for (expression, expected) in [
        (
            "other == 1",
            "1:1: undeclared reference to 'other' (in container '')\n | other == 1\n | ^",
        ),
        (
            "1 +\n nope(1)",
            "2:2: undeclared reference to 'nope' (in container '')\n |  nope(1)\n | .^",
        ),
        ("1 +", &format!("1:4: Syntax error: {missing_operand_error}")),
        ("bad(", &format!("1:5: Syntax error: {missing_argument_error}")),
        ("(1", "1:3: Syntax error: unexpected '<EOF>'\n | (1\n | ..^"),
        ("1 = 1", "1:3: Syntax error: unexpected '='\n | 1 = 1\n | ..^"),
        ("'a", "1:1: Syntax error: unterminated string\n | 'a\n | ^"),
        ("has(device)", "1:1: invalid argument to has() macro\n | has(device)\n | ^"),
    ] {
        assert_eq!(
            run(expression),
            Err(Error(format!("ERROR: <input>:{expected}"))),
            "{expression}"
        );
    }
}

#[test]
fn runtime_errors_report_cause() {
    // Columns: expression, expected error.
    for (expression, expected) in [
        ("device.none == 1", "no such key: none"),
        ("device.tags[2]", "index out of bounds: 2"),
        ("1 + 'a'", "no such overload"),
        ("'a' < 1", "no such overload"),
        ("9223372036854775807 + 1", "integer overflow"),
        ("1 / 0", "division by zero"),
        ("open.known.y", "no such key: y"),
    ] {
        assert_eq!(run(expression), Err(Error(expected.to_owned())), "{expression}");
    }
}

#[test]
fn time_ip_url_and_format_libraries_work() {
    for expression in [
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
        assert_eq!(run(expression), Ok(Val::Bool(true)), "{expression}");
    }
}

/// The rules are copied from widely used CRDs, such as Gateway API.
#[test]
fn real_world_crd_rules_compile() {
    for expression in [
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
        let compiled = Program::compile(expression, &["self", "oldSelf"]);
        assert!(compiled.is_ok(), "{expression}: {compiled:?}");
    }
}

#[test]
fn object_literals_require_declared_types() {
    let expression = "Object{metadata: Object.metadata{labels: {'a': 'b'}}, list: [JSONPatch{op: 'add', \
                path: '/x/' + jsonpatch.escapeKey('a/b~')}], n: 1}";
    let result = Program::compile(expression, &["Object", "JSONPatch"]).unwrap().run(&[]).unwrap();
    let expected = json!({"list": [{"op": "add", "path": "/x/a~1b~0"}], "metadata": {"labels": {"a": "b"}}, "n": 1});
    assert_eq!(result.to_json(), Ok(expected));
    assert!(run(expression).is_err());

    // Each list contains the previous one eight times.
    let grown =
        (0..12).fold("[1]".to_owned(), |list, _| format!("cel.bind(a, {list}, [a,a,a,a,a,a,a,a])"));
    assert_eq!(run(&grown).unwrap().to_json(), fail("the value is too large"));
}

#[test]
fn depth_and_cost_limits_are_enforced() {
    let deep = format!("{}1{}", "(".repeat(5000), ")".repeat(5000));
    assert!(run(&deep).unwrap_err().0.contains("recursion limit"));
    let list = format!("[{}]", "1,".repeat(200));
    let long = format!("{list}.all(a, {list}.all(b, {list}.all(c, a + b + c > 0)))");
    assert!(run(&long).unwrap_err().0.contains("cost limit"));
}

/// The maximum length of an expression in Kubernetes.
const MAX_EXPRESSION_LENGTH: usize = 10 * 1024;

/// Repeats `before` and `after` around `middle` up to the maximum expression length.
fn pad_to_max_length(before: &str, middle: &str, after: &str) -> String {
    let n = (MAX_EXPRESSION_LENGTH - middle.len()) / (before.len() + after.len());
    format!("{}{middle}{}", before.repeat(n), after.repeat(n))
}

#[test]
fn maximum_length_chains_evaluate() {
    // Columns: repeated prefix, innermost expression, repeated suffix.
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
        let expression = pad_to_max_length(before, middle, after);
        assert!(run(&expression).is_ok(), "{before}{middle}{after}: {:?}", run(&expression));
    }
}

/// Parsing, evaluation and drop are recursive. The deepest allowed tree must fit on a test thread's
/// 2 MiB stack in a debug build.
#[test]
fn deep_nesting_does_not_overflow_stack() {
    let nested = |n: usize| format!("{}true{}", "(".repeat(n), ")".repeat(n));
    assert_eq!(run(&nested(249)), Ok(Val::Bool(true)));
    assert!(run(&nested(250)).unwrap_err().0.contains("recursion limit exceeded: 250"));

    // Columns: repeated prefix, innermost expression, repeated suffix. Errors are fine, as long as
    // nothing crashes.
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
        let _value = run(&pad_to_max_length(before, middle, after));
    }
}

/// Values that double at each step would exhaust memory or take forever to compare.
#[test]
fn exponential_growth_hits_cost_limit() {
    for expression in [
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
        let error = run(&expression).unwrap_err();
        assert!(error.0.contains("cost limit"), "{expression}: {error:?}");
    }
}

proptest! {
    /// Any input yields a value or an error.
    #[test]
    fn arbitrary_input_never_panics(expression in "[a-z0-9 ().,?:\\[\\]{}'\"+*/%<>=!&|\\\\-]{0,40}") {
        let _unused = run(&expression);
    }

    /// Integer literals parse and compare as they do in Rust.
    #[test]
    fn integer_comparison_matches_rust(a: i64, b: i64) {
        prop_assert_eq!(run(&format!("{a} < {b}")), Ok(Val::Bool(a < b)));
        prop_assert_eq!(run(&format!("{a} == {b}")), Ok(Val::Bool(a == b)));
    }
}
