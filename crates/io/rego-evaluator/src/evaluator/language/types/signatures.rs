//! The kinds of the arguments and of the results of the common built-ins. The others are not
//! checked.

use super::{ANY, ARRAY, BOOLEAN, COLLECTION, Kinds, NULL, NUMBER, OBJECT, SET, STRING};

const LIST: Kinds = ARRAY | SET;
/// At least as many as any built-in takes.
const STRINGS: &[Kinds] = &[STRING; 4];
const NUMBERS: &[Kinds] = &[NUMBER; 4];

pub(super) struct Signature {
    pub parameters: &'static [Kinds],
    pub result: Kinds,
    /// The kinds of the values within the result.
    pub items: Kinds,
}

pub(super) fn of(name: &str) -> Option<Signature> {
    let (parameters, result): (&[Kinds], Kinds) = match name {
        "equal" | "neq" | "lt" | "lte" | "gt" | "gte" => (&[], BOOLEAN),
        "internal.member_2" | "internal.member_3" => (&[], BOOLEAN),
        _ if name.starts_with("is_") => (&[], BOOLEAN),
        "type_name" | "json.marshal" => (&[], STRING),
        "plus" | "mul" | "div" | "rem" | "abs" | "ceil" | "floor" | "round" => (NUMBERS, NUMBER),
        "time.now_ns" | "time.add_date" => (NUMBERS, NUMBER),
        _ if name.starts_with("bits.") => (NUMBERS, NUMBER),
        "minus" => (&[NUMBER | SET; 2], NUMBER | SET),
        "numbers.range" | "numbers.range_step" => (NUMBERS, ARRAY),
        "to_number" => (&[NULL | BOOLEAN | NUMBER | STRING], NUMBER),
        "and" | "or" | "union" | "intersection" => (&[SET; 2], SET),
        "count" => (&[STRING | COLLECTION], NUMBER),
        "sum" | "product" => (&[LIST], NUMBER),
        "max" | "min" => (&[LIST], ANY),
        "sort" => (&[LIST], ARRAY),
        "any" | "all" => (&[LIST], BOOLEAN),
        "array.concat" | "array.reverse" => (&[ARRAY; 2], ARRAY),
        "array.slice" => (&[ARRAY, NUMBER, NUMBER], ARRAY),
        "object.get" => (&[OBJECT], ANY),
        "object.keys" => (&[OBJECT], SET),
        "object.union" => (&[OBJECT; 2], OBJECT),
        "object.filter" | "object.remove" => (&[OBJECT, COLLECTION], OBJECT),
        "object.subset" => (&[COLLECTION; 2], BOOLEAN),
        "contains" | "startswith" | "endswith" | "regex.match" | "re_match" => (STRINGS, BOOLEAN),
        "net.cidr_contains" | "net.cidr_intersects" | "crypto.hmac.equal" => (STRINGS, BOOLEAN),
        _ if name.starts_with("io.jwt.verify_") => (STRINGS, BOOLEAN),
        "strings.any_prefix_match" | "strings.any_suffix_match" => (&[STRING | LIST; 2], BOOLEAN),
        "glob.match" => (&[STRING, NULL | ARRAY, STRING], BOOLEAN),
        "lower" | "upper" | "replace" | "regex.replace" | "crypto.sha256" => (STRINGS, STRING),
        "base64.encode" | "base64.decode" | "urlquery.decode" => (STRINGS, STRING),
        _ if name.starts_with("trim") || name.starts_with("base64url.") => (STRINGS, STRING),
        "concat" => (&[STRING, LIST], STRING),
        "sprintf" => (&[STRING, ARRAY], STRING),
        "substring" => (&[STRING, NUMBER, NUMBER], STRING),
        "indexof" | "time.parse_rfc3339_ns" | "time.parse_duration_ns" => (STRINGS, NUMBER),
        "split" | "regex.split" | "io.jwt.decode" => (STRINGS, ARRAY),
        "io.jwt.decode_verify" => (&[STRING, OBJECT], ARRAY),
        "json.unmarshal" => (STRINGS, ANY),
        _ => return None,
    };
    let items = match name {
        "split" | "regex.split" => STRING,
        "numbers.range" | "numbers.range_step" => NUMBER,
        _ => ANY,
    };
    Some(Signature {
        parameters,
        result,
        items,
    })
}
