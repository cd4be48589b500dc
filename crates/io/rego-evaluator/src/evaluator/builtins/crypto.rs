//! Hashes and HMAC.

use super::args::{Args, Outcome};
use aws_lc_rs::{constant_time, digest, hmac};

pub(super) fn hash(args: Args<'_>, algorithm: &'static digest::Algorithm) -> Outcome {
    Ok(hex::encode(digest::digest(algorithm, args.text(0)?.as_bytes())).into())
}

pub(super) fn mac(args: Args<'_>, algorithm: hmac::Algorithm) -> Outcome {
    let key = hmac::Key::new(algorithm, args.text(1)?.as_bytes());
    Ok(hex::encode(hmac::sign(&key, args.text(0)?.as_bytes())).into())
}

pub(super) fn equal(args: Args<'_>) -> Outcome {
    let left = args.text(0)?.as_bytes();
    let right = args.text(1)?.as_bytes();
    let outcome = constant_time::verify_slices_are_equal(left, right);
    Ok(outcome.is_ok().into())
}
