//! Semantic versions, UUIDs and random numbers.

use super::args::{Args, Defined, Outcome, Stop, object, require};
use crate::evaluator::value::Value;
use semver::Version;
use std::{cell::RefCell, collections::BTreeMap};
use uuid::{Uuid, Variant};

/// The time from 1582 to 1970, in the unit of a UUID, which is 100 ns.
const UUID_EPOCH: i64 = 122_192_928_000_000_000;

thread_local! {
    /// Within one decision, the same arguments give the same random value.
    static DRAWN: RefCell<BTreeMap<Vec<Value>, Value>> = RefCell::default();
}

pub(super) fn start_decision() {
    DRAWN.with_borrow_mut(BTreeMap::clear);
}

pub(super) fn version(args: Args<'_>, at: usize) -> Outcome<Version> {
    let text = args.text(at)?;
    let version = Version::parse(text.strip_prefix('v').unwrap_or(text)).defined()?;
    i64::try_from(version.major.max(version.minor).max(version.patch)).defined()?;
    Ok(version)
}

pub(super) fn compare_versions(args: Args<'_>) -> Outcome {
    let left = version(args, 0)?;
    let right = version(args, 1)?;
    let is_huge = |part: &str| part.len() > 18 && part.bytes().all(|byte| byte.is_ascii_digit());
    if left.pre.split('.').any(is_huge) && right.pre.split('.').any(is_huge) {
        return Err(Stop::Unsupported("compares numbers of at most 18 digits"));
    }
    Ok((left.cmp_precedence(&right) as i64).into())
}

fn draw(key: Vec<Value>, convert: impl FnOnce([u8; 16]) -> Value) -> Outcome {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| Stop::Unsupported("got no random bytes"))?;
    Ok(DRAWN.with_borrow_mut(|drawn| drawn.entry(key).or_insert(convert(bytes)).clone()))
}

pub(super) fn random_integer(args: Args<'_>) -> Outcome {
    let end = args.integer(1)?.unsigned_abs().max(1);
    let below_end = |bytes| ((u128::from_le_bytes(bytes) % u128::from(end)) as i64).into();
    draw(
        vec![args.text(0)?.into(), end.to_string().into()],
        below_end,
    )
}

pub(super) fn random_uuid(args: Args<'_>) -> Outcome {
    let uuid = |bytes| uuid::Builder::from_random_bytes(bytes).into_uuid();
    draw(vec![args.value(0)?.clone()], |it| {
        uuid(it).to_string().into()
    })
}

/// Go's library accepts any two bytes in the place of braces.
fn read_uuid(text: &str) -> Outcome<Uuid> {
    let bytes = text.as_bytes();
    let bare = match bytes.len() {
        38 => &bytes[1..37],
        45 => {
            require(bytes[..9].eq_ignore_ascii_case(b"urn:uuid:"))?;
            &bytes[9..]
        }
        _ => bytes,
    };
    Uuid::try_parse_ascii(bare).defined()
}

pub(super) fn parse_uuid(args: Args<'_>) -> Outcome {
    let uuid = read_uuid(args.text(0)?)?;
    let version = uuid.get_version_num();
    let variant = match uuid.get_variant() {
        Variant::RFC4122 => "RFC4122",
        Variant::Microsoft => "Microsoft",
        Variant::Future => "Future",
        _ => "Reserved",
    };
    let mut fields = vec![("version", version.into()), ("variant", variant.into())];
    let (low, middle, high, &[sequence, domain, ref node @ ..]) = uuid.as_fields();
    if version == 1 || version == 2 {
        let ticks = i64::from(high & 0xfff) << 48 | i64::from(middle) << 32 | i64::from(low);
        let sequence = i64::from(u16::from_be_bytes([sequence, domain]) & 0x3fff);
        let scope = if node[0] & 2 == 0 { "global" } else { "local" };
        let cast = if node[0] & 1 == 0 {
            "unicast"
        } else {
            "multicast"
        };
        let node = node.map(|byte| format!("{byte:02x}")).join("-");
        fields.extend([
            ("time", (ticks - UUID_EPOCH).wrapping_mul(100).into()),
            ("nodeid", node.into()),
            ("macvariables", format!("{scope}:{cast}").into()),
            ("clocksequence", sequence.into()),
        ]);
    }
    if version == 2 {
        let domain = match ["Person", "Group", "Org"].get(usize::from(domain)) {
            Some(name) => name.to_string(),
            None => format!("Domain{domain}"),
        };
        fields.extend([("id", i64::from(low).into()), ("domain", domain.into())]);
    }
    Ok(object(fields))
}
