#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::Arc;

use super::*;

fn object() -> Value {
    let map = [
        ("min", Value::Int(5)),
        ("name", Value::from("boat")),
        (
            "names",
            Value::list(vec![Value::from("x-a"), Value::from("b")]),
        ),
    ];
    let map: BTreeMap<Key, Value> = map
        .into_iter()
        .map(|(key, value)| (Key::text(key), value))
        .collect();
    Value::Map(Arc::new(map.into()))
}

fn eval(text: &str) -> Result<Value, String> {
    let program = Program::compile(text, &[("self", Type::Dyn), BINDINGS])?;
    let mut budget = 10_000;
    program
        .run(&Scope::new("self", object()), &mut budget)
        .map_err(|failure| failure.to_string())
}

#[test]
fn what_is_true() {
    for text in [
        "1 + 2 * 3 == 7 && !(4 < 3)",
        "has(self.min) && !has(self.max) && self.min > 4",
        "!has(self.max) || self.max > self.min",
        "self.names.all(n, n.size() > 0) && self.names.exists(n, n.startsWith('x-'))",
        "self.names.exists_one(n, n == 'b') && self.names.map(n, n + '!') == ['x-a!', 'b!']",
        "self.names.filter(n, n.matches('^[a-z]$')) == ['b']",
        "self.names.all(i, n, i < 2 && n != '') && {'a': 1}.all(k, k == 'a')",
        "self.min / 2 == 2 && self.min % 2 == 1 && -self.min == -5 && 2.5 * 2.0 == 5.0",
        "dyn(1) == 1.0 && 1u < 2 && 'a' < 'b' && b'a' == bytes('a') && 0x10 == 16",
        "duration('1h') > duration('59m') && timestamp('2024-02-29T01:02:03Z').getMonth() == 1",
        "quantity('1.5Gi').isGreaterThan(quantity('1Gi')) && isQuantity('2m') && !isQuantity('x')",
        "quantity('1').add(quantity('500m')).compareTo(quantity('1500m')) == 0",
        "isURL('https://a.example:80/p?q=1') && url('https://a.example:80/p').getHostname() == 'a.example'",
        "url('https://a:80/p').getPort() == '80' && !isURL('a b') && url('https://a/b').getEscapedPath() == '/b'",
        "cidr('10.0.0.0/8').containsIP('10.1.2.3') && ip('::1').isLoopback() && !isIP('1.2.3')",
        "cidr('10.1.0.0/16').masked().prefixLength() == 16 && ip.isCanonical('::1')",
        "'%s has %d'.format([self.name, self.min]) == 'boat has 5' && 'a,b'.split(',') == ['a', 'b']",
        "'hello'.substring(1, 3) == 'el' && 'hello'.indexOf('l') == 2 && 'Hi'.lowerAscii() == 'hi'",
        "[3, 1, 2].max() == 3 && [1, 2].sum() == 3 && [1, 2].isSorted() && sets.contains([1, 2], [1])",
        "self.?max.hasValue() == false && self.?min.orValue(0) == 5 && self.?min.optMap(x, x + 1).value() == 6",
        "type(self.min) == int && type('') == string && string(5) == '5' && int('7') == 7",
        "self.names.sortBy(n, n.size()) == ['b', 'x-a'] && [1, 2].transformList(i, v, i + v) == [1, 3]",
        "cel.bind(x, self.min * 2, x == 10) && 'self' in {'self': 1} && 2 in [1, 2]",
        "semver('1.2.3').isLessThan(semver('1.10.0')) && !isSemver('1.2') && isSemver('v1.2', true)",
        "!format.dns1123Label().validate('ok').hasValue() && format.named('uuid').value().validate('x').hasValue()",
        "r'\\d' == '\\\\d' && \"\"\"a\nb\"\"\".size() == 3 && '\\u0041' == 'A' // the end",
        "self.nothing == 1 || true",
        "[1, 2, 3].exists(x, x / 0 == 1 || x == 2)",
        "self.min > 1 ? 'y' == 'y' : false",
        "{'a': 1, 'b': 2}.transformMapEntry(k, v, {v: k}) == {1: 'a', 2: 'b'}",
        "{'a': 1, 'b': 2}.transformMap(k, v, v > 1, v * 2) == {'b': 4}",
        "{'a': 1}.exists(k, v, k == 'a' && v == 1) && {'a': 1}.existsOne(k, v, v == 1)",
        "['a', 'b'].transformList(i, v, i > 0, v) == ['b'] && lists.range(3) == [0, 1, 2]",
        "[[1], [2, 3]].flatten() == [1, 2, 3] && [1, 1, 2].distinct() == [1, 2] && [2, 1].sort() == [1, 2]",
        "[1, 2, 3].slice(1, 3) == [2, 3] && [1, 2].reverse() == [2, 1] && [1].first().value() == 1 && ![].last().hasValue()",
        "[1, 2, 1].indexOf(1) == 0 && [1, 2, 1].lastIndexOf(1) == 2 && [1, 2].min() == 1",
        "'a1b22'.find('[0-9]+') == '1' && 'a1b22'.findAll('[0-9]+') == ['1', '22'] && 'a1b22'.findAll('[0-9]+', 1) == ['1']",
        "sets.equivalent([1, 2], [2, 1]) && sets.intersects([1], [1, 2]) && !sets.contains([1], [2])",
        "[?self.?max, ?self.?min] == [5] && {?'a': self.?max, 'b': dyn(1)} == {'b': 1}",
        "self.?names[0].orValue('') == 'x-a' && self.names[?9].orValue('z') == 'z'",
        "optional.of(1).optFlatMap(x, optional.of(x + 1)).value() == 2 && optional.none().or(optional.of(3)).value() == 3",
        "'%.2f|%s|%x|%e'.format([1.5, [1, 2], 255, 1200.0]) == '1.50|[1, 2]|ff|1.200000×10⁰³'",
        "'%d %s %f %s %s'.format([1, 'abc', 1.0, duration('1m'), timestamp('2000-01-01T00:00:00.000Z')]) == '1 abc 1.000000 60s 2000-01-01T00:00:00Z'",
        "'%s %s %.1f'.format([{'b': 1.5, 'a': 2.0}, ['x', 'y'], 1234567.25]) == '{\"a\":2.000000, \"b\":1.500000} [\"x\", \"y\"] 1,234,567.2'",
        "string(1000000.0) == '1e+06' && string(123456.5) == '123456.5' && string(0.00001) == '1e-05'",
        "'a-b'.replace('-', '+') == 'a+b' && ' x '.trim() == 'x' && ['a', 'b'].join('-') == 'a-b'",
        "strings.quote('a') == '\"a\"' && 'abc'.charAt(1) == 'b' && 'x'.upperAscii() == 'X'",
        "cidr('10.0.0.0/8').containsCIDR('10.1.0.0/16') && cidr('10.0.0.0/8').ip().family() == 4 && isCIDR('::/0')",
        "ip('10.0.0.1').isGlobalUnicast() && ip('169.254.0.1').isLinkLocalUnicast() && ip('0.0.0.0').isUnspecified()",
        "string(ip('::1')) == '::1' && string(cidr('10.0.0.0/8')) == '10.0.0.0/8' && ip('::1') == ip('0:0::1')",
        "url('https://a.example/p?k=v&k=w').getQuery() == {'k': ['v', 'w']} && url('/x').getScheme() == ''",
        "quantity('50k').isInteger() && quantity('50k').asInteger() == 50000 && sign(quantity('-1')) == -1",
        "quantity('1').sub(1).asApproximateFloat() == 0.0 && quantity('2') == quantity('2000m')",
        "semver('v1.0.0-rc.1', true).compareTo(semver('1.0.0')) == -1 && semver('1.2.3').minor() == 2",
        "timestamp('2024-01-02T03:04:05Z') + duration('1h') == timestamp('2024-01-02T04:04:05Z')",
        "timestamp('2024-01-02T03:04:05Z').getDayOfWeek() == 2 && duration('90m').getHours() == 1",
        "timestamp('2024-01-02T03:04:05Z').getHours('Europe/Berlin') == 4",
        "string(true) == 'true' && double('1.5') == 1.5 && uint(3) == 3u && bool('true') && string(1.0) == '1'",
        "type(1u) == uint && type(null) == null_type && type([]) == list && type(self) == map",
        "!has(self.min.nothing) && !self.min.?nothing.hasValue()",
        "size('aé') == 2 && 'x' in ['x'] && !('y' in {'x': 1})",
    ] {
        assert_eq!(eval(text), Ok(Value::Bool(true)), "{text}");
    }
}

#[test]
fn what_goes_wrong() {
    for (text, words) in [
        ("1 / 0 == 1", "division by zero"),
        ("self.nothing == 1", "no such key: nothing"),
        ("self.names[7] == ''", "index out of bounds: 7"),
        ("9223372036854775807 + 1 == 0", "integer overflow"),
        ("self.min + self.name == ''", "no such overload"),
        ("self >", "Syntax error"),
        ("other == 1", "undeclared reference to 'other'"),
        (
            "1 + 'a' == 2",
            "found no matching overload for '_+_' applied to '(int, string)'",
        ),
        ("nope(1)", "undeclared reference to 'nope'"),
        (
            "'a'.startsWith(1)",
            "found no matching overload for 'startsWith'",
        ),
        ("{'a': 1} < 2", "no matching overload"),
        ("self < 2", "no such overload: _<_"),
        (
            "duration('x') == duration('1h')",
            "invalid duration argument",
        ),
        ("'a'.matches('(')", "invalid matches argument"),
        ("[1, 'a'] == []", "expected type 'int' but found 'string'"),
        ("ip('a.b') == ip('1.2.3.4')", "unable to parse IP"),
        (
            "ip('1.2.3') == ip('1.2.3.4')",
            "ParseAddr(\"1.2.3\"): IPv4 address too short",
        ),
        (
            "cidr('10.0.0.0') == cidr('10.0.0.0/8')",
            "netip.ParsePrefix(\"10.0.0.0\"): no '/'",
        ),
        (
            "[1, 2].slice(1, 5) == []",
            "cannot slice(1, 5), list is length 2",
        ),
        ("[].max() == 1", "max called on empty list"),
        ("[1, self.min] == []", "expected type 'int' but found 'dyn'"),
        (
            "{'a': 1, 'b': 'c'} == {}",
            "expected type 'int' but found 'string'",
        ),
        (
            "'%d'.format(['a']) == ''",
            "decimal clause can only be used on integers, was given string",
        ),
        ("'%s %s'.format(['a']) == ''", "index 1 out of range"),
        (
            "'%z'.format(['a']) == ''",
            "unrecognized formatting clause \"z\"",
        ),
        ("self.min.nothing == 1", "no such key: nothing"),
        ("has(1)", "invalid argument to has() macro"),
    ] {
        let why = eval(text).unwrap_err();
        assert!(why.contains(words), "{text}: {why}");
    }
    assert!(eval(&"(".repeat(10_000)).is_err());
    assert!(eval(&format!("{}true", "!".repeat(99_000))).is_ok());
    assert!(eval(&format!("self{}", ".a".repeat(9_000))).is_err());
    assert!(eval(&format!("1{} > 0", " + 1".repeat(9_000))).is_err());
    assert!(eval(&format!("{}1{}", "(".repeat(60), " + 1) * 1".repeat(60))).is_ok());
    let many = vec!["self.min > 1"; 5_000].join(" && ");
    assert_eq!(eval(&many), Err(Failure::Cost.to_string()));
    let many = vec!["self.min > 1"; 500].join(" && ");
    assert_eq!(eval(&many), Ok(Value::Bool(true)));
}

#[test]
fn types_of_fields() {
    let fields = vec![
        ("a".to_owned(), Type::Text),
        ("n".to_owned(), Type::Int),
        ("list".to_owned(), Type::list(Type::Int)),
    ];
    let kind = Type::object(fields);
    let check = |text: &str| Program::compile(text, &[("self", kind.clone())]);
    assert_eq!(*check("self.a == 'x'").unwrap().result(), Type::Bool);
    assert_eq!(
        *check("self.list.map(x, string(x))").unwrap().result(),
        Type::list(Type::Text)
    );
    assert!(
        check("self.b == 'x'")
            .unwrap_err()
            .contains("undefined field 'b'")
    );
    assert!(check("self.a > self.n").is_err());
    assert!(check("self.list.all(x, x)").is_err());
    assert!(check("self.all(k, true)").is_err());
    assert!(
        check("self.n.size() > 1")
            .unwrap_err()
            .contains("found no matching overload for 'size' applied to 'int.()'")
    );
    assert!(check("oldSelf == self").is_err());
}

#[test]
fn nothing_runs_for_ever() {
    let list = "[1,2,3,4,5,6,7,8,9,10]";
    let text =
        format!("{list}.all(a, {list}.all(b, {list}.all(c, {list}.all(d, a + b + c + d > 0))))");
    assert_eq!(eval(&text), Err(Failure::Cost.to_string()));
}

#[test]
fn results_are_paid_for() {
    for text in [
        "lists.range(100).map(i, lists.range(1000)).size() > 0",
        "lists.range(10000).size() > 0",
        "lists.range(1000).map(i, 'a').join('0123456789'.replace('', '0123456789').replace('', '0123456789')) != ''",
        "lists.range(400).all(i, '0123456789'.replace('', '0123456789').replace('', '0123456789').split('').size() > 0)",
        "lists.range(1000).all(i, '0123456789'.replace('', '0123456789').findAll('').size() > 0)",
        "lists.range(100).exists(i, 'a'.matches('a' + self.name))",
    ] {
        assert_eq!(eval(text), Err(Failure::Cost.to_string()), "{text}");
    }
}

#[test]
fn positions_count_characters() {
    for text in [
        "'aéaéb'.indexOf('é', 2) == 3 && 'aéaé'.lastIndexOf('é') == 3 && 'aéaé'.lastIndexOf('é', 2) == 1",
        "'aé'.lastIndexOf('') == 2 && 'aé'.indexOf('') == 0 && 'aé'.indexOf('', 2) == 2 && 'é'.indexOf('x') == -1",
        "'aéb'.charAt(1) == 'é' && 'aéb'.charAt(3) == '' && 'aéb'.substring(1) == 'éb'",
        "-9223372036854775808 < 0",
    ] {
        assert_eq!(eval(text), Ok(Value::Bool(true)), "{text}");
    }
    for text in ["9223372036854775808 < 0", "--9223372036854775808 < 0"] {
        assert!(eval(text).is_err(), "{text}");
    }
}

#[test]
fn shared_parts_are_not_written_out_without_end() {
    let mut value = Value::from("x".repeat(100));
    for _ in 0..40 {
        value = Value::list(vec![value.clone(), value]);
    }
    assert_eq!(value.to_json(&mut 100_000), Err(ToJsonError::TooLarge));
    let made = eval("{'a': [1, 2.5, true, null, b'x'], 'b': duration('1m')}.a.map(x, x)");
    assert!(made.is_err(), "kinds do not mix");
    let made = eval("{'a': ['x'], 'b': self.names}").unwrap_or(Value::Null);
    assert_eq!(made.to_json(&mut 1_000), Ok(serde_json::Value::Null));
    let made = eval("{'a': ['x'], 'b': ['y']}").unwrap();
    assert_eq!(
        made.to_json(&mut 1_000),
        Ok(serde_json::json!({"a": ["x"], "b": ["y"]}))
    );
    assert_eq!(
        Value::Type("int").to_json(&mut 10),
        Err(ToJsonError::Type("type"))
    );
}

#[test]
fn what_is_found_out_late_or_shared_has_its_limits_too() {
    for step in ["+''", ".trim()"] {
        let bound = format!("cel.bind(a,a{},", step.repeat(95));
        let deep = format!("cel.bind(a,'',{}a{}", bound.repeat(48), ")".repeat(49));
        assert!(eval(&deep).is_err_and(|why| why.contains("variables they use")));
    }
    let wide = format!("[dyn(1)]{}", ".map(a,dyn([a,a,a,a]))".repeat(18));
    for all_of_it in ["v == v", "v.flatten(30)"] {
        let found = eval(&format!("cel.bind(v,{wide},{all_of_it})"));
        assert!(found.is_err_and(|why| why.contains("cost limit")));
    }
}
