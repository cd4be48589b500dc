//! Names a few of many in a sentence.

/// The first `limit` names and the number of the others, as in `a, b and 3 more`.
pub fn first_names<'a>(names: impl IntoIterator<Item = &'a String>, limit: usize) -> String {
    let mut names = names.into_iter().map(String::as_str);
    let first = Vec::from_iter(names.by_ref().take(limit)).join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}
