//! Logins and permissions.

use crate::{
    base::{
        auth::Action,
        endpoint::{Endpoint, Param, Values},
        permission::Permission::{self, Unauthenticated},
    },
    handlers::security::{can_i, login},
};

pub(super) fn rows() -> Vec<Endpoint> {
    vec![
        Endpoint::get("/auth", Unauthenticated, login::methods)
            .doc("getLoginMethods", "Says how users log in."),
        Endpoint::get("/auth/login", Unauthenticated, login::start)
            .query(&[
                Param::text(
                    "next",
                    "The path to which the browser goes after the login. The default is the GUI.",
                ),
                Param::text(
                    "challenge",
                    "For a command line client: the SHA-256 hash of its half of the session \
                     token, in base64url.",
                ),
                Param::new(
                    "port",
                    Values::Number(0, 65535),
                    "For a command line client: the loopback port at which it waits for the other \
                     half.",
                ),
            ])
            .dialing_out()
            .doc("startLogin", "Sends a browser to the OIDC provider."),
        Endpoint::get("/auth/callback", Unauthenticated, login::callback)
            .query(&[
                Param::text("code", "The provider's authorization code."),
                Param::text("state", "Identifies the login."),
            ])
            .doc(
                "finishLogin",
                "Starts a session for a browser that returns from the OIDC provider.",
            ),
        Endpoint::post("/auth/session", Unauthenticated, login::with_token)
            .body_limit(16 << 10)
            .headers(&[Param::text(
                "X-Requested-With",
                "Any value. It shows that a script sent the request, and not a form.",
            )
            .required()])
            .doc("createSession", "Starts a browser's session with a token."),
        Endpoint::delete("/auth/session", Unauthenticated, login::logout).doc(
            "deleteSession",
            "Ends the caller's session and deletes its cookie.",
        ),
        Endpoint::delete(
            "/auth/sessions/{user}",
            Permission::Do(Action::Cluster),
            login::end_sessions,
        )
        .doc("deleteSessionsOfUser", "Ends all sessions of a user."),
        Endpoint::post(
            "/auth/can-i",
            Permission::Do(Action::Catalog),
            can_i::answer,
        )
        .doc("canI", "Says whether the caller may do one thing."),
        Endpoint::get(
            "/auth/permissions",
            Permission::Do(Action::Catalog),
            can_i::permissions,
        )
        .query(&[
            Param::text("mesh", "Answers for this mesh. The default is all meshes."),
            Param::text(
                "as",
                "Answers for this user instead of the caller. Only administrators may set it.",
            ),
            Param::new("asGroup", Values::Texts, "A group of that user."),
        ])
        .doc("getPermissions", "Lists all that the caller may do."),
    ]
}
