//! Compares the runtime cost of rules with the numbers that upstream's tests expect.

use serde_json::{Value, json};

use super::{Checker, PER_REQUEST, Rules, SchemaNode};

/// The cost of a rule for an object, which must satisfy it.
fn spent(schema: &Value, object: &Value, rule: &str) -> u64 {
    let mut schema = schema.clone();
    schema["x-kubernetes-validations"] = json!([{"rule": rule}]);
    let mut checker = Checker::new();
    if let Some(rules) = Rules::of(&SchemaNode::new(&schema), true) {
        checker.value(&rules, object, None, "", false);
    }
    assert!(checker.errors.is_empty(), "{rule}: {:?}", checker.errors);
    PER_REQUEST - checker.left
}

#[test]
fn runs_cost_what_they_cost_upstream() {
    let object = |properties: Value| json!({"type": "object", "properties": properties});
    let list = |items: Value| json!({"type": "array", "items": items});
    let (text, number) = (json!({"type": "string"}), json!({"type": "integer"}));
    let map = json!({"type": "object", "additionalProperties": number});
    let elements = object(json!({"k": text, "v": text, "v2": text}));
    let mut by_key = list(elements);
    by_key["x-kubernetes-list-type"] = json!("map");
    by_key["x-kubernetes-list-map-keys"] = json!(["k"]);
    let mut set = list(text.clone());
    set["x-kubernetes-list-type"] = json!("set");
    let date = json!({"type": "string", "format": "date-time"});
    let schema = object(
        json!({"s": text, "n": number, "l": list(number.clone()), "m": map, "lm": by_key, "set": set,
        "d": date, "a": object(json!({"b": number})), "any": {"x-kubernetes-int-or-string": true}}),
    );
    let value = json!({"s": "Rook takes 👑", "n": 5, "l": [1, 1, 2, 2, 3, 3, 4, 5], "m": {"b": 1, "d": 2},
        "lm": [{"k": "a1", "v": "b1"}, {"k": "a2", "v": "b2"}, {"k": "a3", "v": "b3", "v2": "z"}],
        "set": ["a", "b", "c"], "d": "2011-08-18T19:03:37.01+01:00", "a": {"b": 1}, "any": 1});
    for (rule, expected) in [
        ("self.n == self.n", 5),
        ("type(self.n) == int", 4),
        ("double(self.n) < 10.0", 4),
        ("double(5) < 10.0", 1),
        ("self.s.startsWith('Rook')", 4),
        ("!self.s.startsWith('knight')", 5),
        ("self.s.matches('^[^0-9]*$')", 8),
        ("size(self.s) == 12", 4),
        ("self.s.charAt(3) == 'k'", 4),
        ("self.s.indexOf('o', 2) == 2", 4),
        ("self.s.replace(' ', 'x') == 'Rookxtakesx👑'", 7),
        ("self.s.split(' ') == ['Rook', 'takes', '👑']", 6),
        ("self.s.substring(4, 10).trim() == 'takes'", 6),
        ("self.s.lowerAscii() == self.s.lowerAscii()", 10),
        ("'%o %o %o'.format([7, 8, 9]) == '7 10 11'", 2),
        ("self.d.getDate('01:00') == 18", 4),
        ("type(self.d) == google.protobuf.Timestamp", 4),
        ("self.s in ['Rook takes 👑', 'Available']", 2),
        ("1 in self.l", 10),
        ("self.l[0] in self.l", 13),
        ("self.set == ['c', 'b', 'a']", 3),
        ("self.set + ['c', 'd'] == ['a', 'b', 'c', 'd']", 4),
        ("sets.contains(self.set, ['a'])", 6),
        ("sets.equivalent(self.set, ['a', 'b', 'c'])", 21),
        ("has(self.a) && has(self.a.b)", 3),
        ("!('a' in self.m)", 4),
        ("!has(self.m.a)", 3),
        ("self.m.all(k, self.m[k] > 0)", 17),
        ("!self.m.exists(k, self.m[k] == 3)", 20),
        ("!self.m.exists_one(k, self.m[k] > 0)", 17),
        ("size(self.m.filter(k, self.m[k] > 1)) == 1", 26),
        ("self.m.all(k, v, v > 0)", 13),
        ("self.m.transformMap(k, v, v > 1, v + 1).size() == 1", 14),
        ("self.m.transformMap(k, v, v + 1).size() == 2", 15),
        (
            "self.m.transformMapEntry(k, v, {k + '2': v + 1}).size() == 2",
            77,
        ),
        ("has(self.lm[0].v)", 3),
        ("self.lm.all(m, m.k.startsWith('a'))", 21),
        ("self.lm.exists(m, m.k.endsWith('1'))", 13),
        ("self.lm.exists_one(m, m.k == 'a3')", 15),
        ("!self.lm.all(m, m.k.endsWith('1'))", 18),
        ("size(self.lm.filter(m, m.k == 'a1')) == 1", 27),
        ("self.lm.map(m, m.v).exists(v, v == 'b1')", 55),
        (
            "self.lm.map(m, has(m.v2) && m.v2 == 'z', m.v2).size() == 1",
            25,
        ),
        ("self.lm.exists(m, m.v2 == 'z')", 24),
        ("!self.lm.all(m, m.v2 != 'z')", 22),
        ("self.lm.transformList(i, m, m.v).size() == 3", 47),
        ("self.l.exists(e, e > 2)", 36),
        (
            "self.l.map(e, e * 20).filter(e, e > 50).exists(e, e == 60)",
            194,
        ),
        (
            "type(self.any) == int ? self.any == 1 : self.any == '25%'",
            7,
        ),
        ("self.a.?b == optional.of(1)", 5),
        ("self.a.?b.orValue(3) == 1", 4),
        ("self.lm[0] == self.lm[0]", 7),
    ] {
        assert_eq!(spent(&schema, &value, rule), expected, "{rule}");
    }
}

#[test]
fn lists_of_sets_and_maps_have_no_order() {
    let mut by_key = json!({"type": "array", "items": {"type": "object", "properties": {"k": {"type": "string"}, "v": {"type": "string"}}}});
    by_key["x-kubernetes-list-type"] = json!("map");
    by_key["x-kubernetes-list-map-keys"] = json!(["k"]);
    let schema = json!({"type": "object", "properties": {"o": {"type": "array", "items": by_key}}});
    let entry = |k: &str, v: &str| json!({"k": k, "v": v});
    let value = json!({"o": [[entry("a", "1"), entry("b", "2")], [entry("b", "2"), entry("a", "1")],
        [entry("b", "3"), entry("a", "1")], [entry("c", "4")]]});
    for (rule, expected) in [
        ("self.o[0] == self.o[1] && self.o[0] != self.o[2]", 14),
        ("self.o[0] + self.o[2] == self.o[2]", 11),
        ("self.o[0] == [self.o[0][1], self.o[0][0]]", 22),
        ("size(self.o[0] + [self.o[3][0]]) == 3", 20),
    ] {
        assert_eq!(spent(&schema, &value, rule), expected, "{rule}");
    }
}
