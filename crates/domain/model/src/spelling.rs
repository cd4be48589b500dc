//! Suggests the name that somebody probably meant.

/// Longer names are not compared, which bounds the work.
const MAX_BYTES: usize = 253;

/// The known name that differs least from a misspelt one, if it is close. Case does not count, and
/// two swapped letters are one mistake.
pub fn closest<T: AsRef<str>>(given: &str, known: impl IntoIterator<Item = T>) -> Option<T> {
    if given.len() > MAX_BYTES {
        return None;
    }
    let most = ((given.len() + 2) / 5).min(3);
    let given = given.to_lowercase();
    let similar = known
        .into_iter()
        .filter(|name| name.as_ref().len().abs_diff(given.len()) <= most);
    let measured = similar.map(|name| {
        (
            strsim::osa_distance(&given, &name.as_ref().to_lowercase()),
            name,
        )
    });
    measured
        .filter(|(mistakes, _)| *mistakes <= most)
        .min_by_key(|(mistakes, _)| *mistakes)
        .map(|(_, name)| name)
}

/// The end of a message that names the [`closest`], or nothing.
pub fn suggestion<T: AsRef<str>>(given: &str, known: impl IntoIterator<Item = T>) -> String {
    closest(given, known)
        .filter(|name| name.as_ref() != given)
        .map(|name| format!("; did you mean {}?", name.as_ref()))
        .unwrap_or_default()
}

#[test]
fn only_close_names_are_suggested() {
    let of = |given: &str| {
        closest(
            given,
            [
                "default",
                "checkout",
                "web",
                "db",
                "requestTimeout",
                "idleTimeout",
            ],
        )
    };
    let found = ["defualt", "chekout", "wbe", "DB", "requestTimout"].map(of);
    assert_eq!(
        found,
        ["default", "checkout", "web", "db", "requestTimeout"].map(Some)
    );
    assert_eq!(
        ["", "dc", "shop", "timeout", &"default".repeat(100)].map(of),
        [None; 5]
    );
}
