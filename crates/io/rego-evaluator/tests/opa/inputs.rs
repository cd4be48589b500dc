//! Generates inputs. Any part may be missing or have a wrong type.

use fastrand::Rng;
use jsonwebtoken::{EncodingKey, Header};
use serde_json::{Map, Value, json};

pub const WORDS: [&str; 8] = ["a", "b", "admin", "GET", "api", "", "Ann", "é"];
pub const SECRET: &str = "a secret that is long enough for HS256";
const PATHS: [&str; 6] = ["/", "/api/a", "/api/a/b", "/admin", "api.b", "/v1/42"];
const ADDRESSES: [&str; 5] = ["10.1.2.3", "192.168.0.1", "::ffff:10.0.0.1", "fd00::1", "a"];

fn pick(rng: &mut Rng, texts: &[&str]) -> Value {
    texts[rng.usize(..texts.len())].into()
}

fn word(rng: &mut Rng) -> Value {
    let common = if rng.bool() { 3 } else { WORDS.len() };
    pick(rng, &WORDS[..common])
}

fn number(rng: &mut Rng) -> Value {
    match rng.u8(..12) {
        0 => json!(1.5),
        _ => rng.i64(-1..5).into(),
    }
}

fn list(rng: &mut Rng, item: fn(&mut Rng) -> Value) -> Value {
    (0..rng.u8(..4)).map(|_| item(rng)).collect()
}

fn anything(rng: &mut Rng) -> Value {
    match rng.u8(..8) {
        0 => Value::Null,
        1 => false.into(),
        2 => true.into(),
        3 => number(rng),
        4 => word(rng),
        5 => json!({}),
        6 => json!({"a": word(rng), "b": [number(rng)]}),
        _ => json!([word(rng), number(rng), false]),
    }
}

/// Removes some fields of an object, and gives others a wrong type.
fn damaged(rng: &mut Rng, object: Value) -> Value {
    let mut fields = Map::new();
    for (key, value) in object.as_object().into_iter().flatten() {
        match rng.u8(..20) {
            0..3 => None,
            3 => fields.insert(key.clone(), anything(rng)),
            _ => fields.insert(key.clone(), value.clone()),
        };
    }
    fields.into()
}

fn token(rng: &mut Rng) -> Value {
    let claims = json!({"sub": word(rng), "roles": list(rng, word), "level": number(rng)});
    let mut claims = damaged(rng, claims);
    claims["exp"] = json!(if rng.u8(..5) == 0 {
        1000
    } else {
        9_000_000_000_u64
    });
    let secret = if rng.u8(..5) == 0 {
        "another secret"
    } else {
        SECRET
    };
    let key = EncodingKey::from_secret(secret.as_bytes()).unwrap();
    jsonwebtoken::encode(&Header::default(), &claims, &key)
        .unwrap()
        .into()
}

fn item(rng: &mut Rng) -> Value {
    let item = json!({"id": number(rng), "name": word(rng), "tags": list(rng, word)});
    damaged(rng, item)
}

pub fn generate(rng: &mut Rng) -> Value {
    let user = json!({
        "name": word(rng),
        "roles": list(rng, word),
        "age": number(rng),
        "admin": rng.bool(),
    });
    let labels = json!({"a": word(rng), "b": word(rng), "admin": word(rng)});
    let input = json!({
        "user": damaged(rng, user),
        "labels": damaged(rng, labels),
        "method": word(rng),
        "path": pick(rng, &PATHS),
        "parts": list(rng, word),
        "ip": pick(rng, &ADDRESSES),
        "token": token(rng),
        "n": number(rng),
        "flag": rng.bool(),
        "items": list(rng, item),
        "any": anything(rng),
    });
    damaged(rng, input)
}
