//! A user changes its own password. A token alone is not enough for that: it may be stolen.

use atoll_base::{Code, Failure};
use atoll_client::{AuthResponse, password};
use atoll_cluster::auth::{AuthChange, Secret};

use super::Login;

impl Login {
    /// Replaces the caller's password if `old` is right.
    pub async fn change_password(&self, old: Secret, new: Secret) -> Result<AuthResponse, Failure> {
        let (access, known) = (self.access(), self.access().auth()?);
        let Some(user) = self.user() else {
            let text = "password not changed: the caller is not logged in as a user";
            return Err(Failure::new(Code::PreconditionFailed, text));
        };
        // Not `Unauthenticated`, on which clients log in again and repeat the call.
        self.authenticate(&user, old).await.map_err(|failure| match failure.code {
            Code::Unauthenticated => {
                Failure::new(Code::PermissionDenied, "password not changed: the old one is wrong")
            }
            _ => failure,
        })?;
        let password = access.hash(&user, move || password::hash(&new)).await??;
        // This node may have missed that an administrator has replaced the password.
        if access.client.auth().await?.user(&user)?.password != known.user(&user)?.password {
            let text = "password not changed: it was replaced meanwhile";
            return Err(Failure::new(Code::PermissionDenied, text));
        }
        self.audit_change(
            "/atoll.v1.Admin/ChangePassword",
            &format!("put auth/user/{user} (new password)"),
        );
        access.client.change_auth(&AuthChange::SetPassword { user, password }).await
    }
}
