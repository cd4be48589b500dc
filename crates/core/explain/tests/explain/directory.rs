//! The directory that answers share.

use crate::{permission, shop, sidecar, with};
use ikada_explain::{Explainer, Scope};
use std::sync::Arc;

#[test]
fn a_directory_outlives_a_policy_and_not_a_new_instance() {
    let explainer = Explainer::default();
    let world = shop(true);
    let with_policy = with(&world, [permission("all", &[("", "Allow")])]);
    let with_instance = with(&with_policy, [sidecar("backend-3", "backend", 5)]);

    let [first, second, third] =
        [&world, &with_policy, &with_instance].map(|it| explainer.directory(it, "default"));

    assert!(Arc::ptr_eq(&first, &second));
    assert_eq!(third.proxies.len(), first.proxies.len() + 1);
}

#[test]
fn a_directory_outlives_a_policy_that_was_previewed() {
    let explainer = Explainer::default();
    let world = shop(true);
    let with_policy = with(&world, [permission("all", &[("", "Allow")])]);
    let everything = Scope {
        includes: &|_| true,
        shows_content: &|_| true,
    };

    let first = explainer.directory(&world, "default");
    explainer.impact(&world, &with_policy, &everything);
    let second = explainer.directory(&with_policy, "default");

    assert!(Arc::ptr_eq(&first, &second));
}
