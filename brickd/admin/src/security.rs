//! The gRPC service `Security`: secures the pool, and manages its clients and its CA.

mod diagnosis;
mod enrollment;
mod follower;
mod peers;
mod secure;

use std::sync::Arc;

use mortar_common::events::{self, Kind};
use mortar_net::{Key, KeyError, Secret, Token, authority};
use mortar_proto::control::security_server::Security as Service;
use mortar_proto::control::{
    AddClientRequest, AuthorityKey, ClientName, Done, Empty, Enrollment, Introduction,
    IssueTokenRequest, RedeemTokenRequest, SecureRequest, SecurityReport,
};
use mortar_proto::registry::change_security::What;
use mortar_proto::registry::{
    AddClient, Authority, ChangeSecurity, ChangeSnapshots, Client, Command, Policy,
    RotateAuthority, Security, SetRights, change_snapshots, command,
};
use tonic::{Request, Response, Status};

use crate::commands::Refusal;
use brickd_registry::auth::{Authenticator, Principal, Registration, UNKNOWN_KEY, security_of};
use brickd_registry::{NOT_SECURED, Registry};

type RpcResult<T> = Result<Response<T>, Status>;

/// The security service of one brickd. Callers are authorized before they reach it.
#[derive(Clone)]
pub struct SecurityService {
    registry: Registry,
}

impl SecurityService {
    /// Creates the security service and applies the current security settings. Spawns tasks on
    /// `runtime` that apply later changes in the registry and maintain the key directory.
    pub fn start(registry: Registry, runtime: &tokio::runtime::Handle) -> Self {
        let this = SecurityService { registry };
        runtime.block_on(this.enforce_view());
        mortar_sys::task::spawn_on(runtime, this.clone().follow_views());
        mortar_sys::task::spawn_on(runtime, this.clone().maintain_key_directory());
        this
    }

    /// Runs `work`, which may access the key directory, on a blocking thread.
    async fn with_keys<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Authenticator) -> Result<T, KeyError> + Send + 'static,
    ) -> Result<T, Refusal> {
        let authenticator = Arc::clone(self.registry.authenticator());
        let done = mortar_sys::task::run_blocking(move || work(&authenticator)).await;
        done.map_err(Refusal::new)?.map_err(Refusal::new)
    }

    /// Returns the pool's committed security settings. Fails without a quorum, or if the pool is
    /// not secured.
    async fn settings(&self) -> Result<Security, Refusal> {
        let view = self.registry.barrier().await.map_err(Refusal::new)?;
        view.security
            .clone()
            .ok_or_else(|| Refusal::new(NOT_SECURED))
    }

    async fn current_authority(&self) -> Result<Authority, Refusal> {
        self.settings()
            .await?
            .authorities
            .pop()
            .ok_or_else(|| Refusal::new(NOT_SECURED))
    }

    async fn commit(&self, what: What) -> Result<(), Refusal> {
        let change = command::What::ChangeSecurity(ChangeSecurity {
            what: Some(what.clone()),
        });
        let outcome = self
            .registry
            .propose(Command { what: Some(change) })
            .await
            .map_err(Refusal::new)?;
        if !outcome.refusal.is_empty() {
            return Err(Refusal(outcome.refusal));
        }
        if let Some(text) = describe(&what, self.registry.view().security.as_ref()) {
            events::record(Kind::Command, &text);
        }
        Ok(())
    }

    /// Raises the pool level if `what` confines a client on a secondary of geo-replication. Only from
    /// that level on does the state machine accept the quotas that a promotion installs.
    async fn prepare_confinement(&self, what: &What) -> Result<(), Refusal> {
        let client = match what {
            What::AddClient(it) => it.client.as_ref().map(|it| &it.rights),
            What::IssueToken(it) => it
                .token
                .iter()
                .flat_map(|it| &it.template)
                .map(|it| &it.rights)
                .next(),
            What::SetRights(it) => Some(&it.rights),
            _ => None,
        };
        let view = self.registry.view();
        let confined = client
            .into_iter()
            .flatten()
            .filter_map(|it| it.0.split_once('/'));
        let mut volumes = confined.filter_map(|it| view.volumes.get(it.0));
        let Some(secondary) = volumes.find(|it| {
            it.as_secondary().is_some() && view.level < brickd_registry::command_levels::HOLDS
        }) else {
            return Ok(());
        };
        let nothing = ChangeSnapshots {
            volume: secondary.name.clone(),
            what: Some(change_snapshots::What::Hold(Default::default())),
        };
        let what = Some(command::What::ChangeSnapshots(nothing));
        self.registry
            .propose(Command { what })
            .await
            .map(drop)
            .map_err(Refusal::new)
    }

    /// Commits the change `what` to a secured pool's security settings, and waits for the peers to
    /// enforce it. Returns a note if some peers do not yet, or if hosts without a key still have
    /// full access, and otherwise "".
    async fn change(&self, what: What) -> Result<String, Refusal> {
        self.settings().await?;
        self.prepare_confinement(&what).await?;
        self.commit(what).await?;
        let mut notes = Vec::from_iter(
            self.wait_for_peers(peers::CHANGE_TIMEOUT)
                .await
                .err()
                .map(|it| format!("not yet in effect on {it}")),
        );
        if self
            .registry
            .view()
            .security
            .as_ref()
            .is_some_and(|it| !it.required)
        {
            notes.push(
                "hosts without a key keep full access until 'mortar pool secure' succeeds"
                    .to_owned(),
            );
        }
        Ok(notes.join("; "))
    }

    /// Generates a CA. Its key is durable before the registry refers to it.
    async fn new_authority(&self) -> Result<Authority, Refusal> {
        self.with_keys(|keys| {
            let key = Key::generate()?;
            keys.dir().add_authority_key(&key)?;
            authority::create(&key, keys.authority_key().as_ref())
        })
        .await
    }

    async fn rotate(&self) -> Result<String, Refusal> {
        let expect_key = self.current_authority().await?.key;
        self.enforce_view().await;
        self.update_key_directory().await?;
        let next = self.new_authority().await?;
        let clients = match next.endorsement.is_empty() {
            true => {
                "no reachable peer had the old CA's key, so add each client again with a new token"
            }
            false => {
                "clients follow by themselves; give browsers and Prometheus a new 'mortar pool web-ca'"
            }
        };
        let note = self
            .change(What::Rotate(RotateAuthority {
                expect_key,
                next: Some(next),
            }))
            .await?;
        let message = format!(
            "{clients}; all enrollment tokens are void; take a new registry backup; {note}"
        );
        Ok(message.trim_end_matches("; ").to_owned())
    }

    async fn add(&self, request: AddClientRequest) -> Result<String, Refusal> {
        let Token { key, secret } = request.token.parse().map_err(Refusal::new)?;
        let SetRights { name, rights } = request.client.unwrap_or_default();
        let voucher = secret.vouch_for(&self.current_authority().await?);
        let client = Client {
            projects: Default::default(),
            name,
            rights,
            token: secret.digest().to_string(),
            voucher,
        };
        self.change(What::AddClient(AddClient {
            key: key.to_string(),
            client: Some(client),
        }))
        .await
    }

    /// Redeems this host's one-time token for `peer probe`: if `request` has the token's secret,
    /// `caller` may from now on invite this host into its pool. Fails if the secret is wrong, or if
    /// this host has peers or volumes of another pool.
    async fn redeem(&self, caller: &Registration, request: Introduction) -> Result<(), Refusal> {
        let invalid = || {
            Refusal::new(
                "the token was used, or is not from that host: run 'mortar token' there again",
            )
        };
        let key = caller.transport.key().ok_or_else(invalid)?;
        let given = request
            .secret
            .parse::<Secret>()
            .map_err(|_| invalid())?
            .digest();
        if self
            .with_keys(|it| it.dir().secrets())
            .await?
            .iter()
            .all(|it| it.digest() != given)
        {
            // A probe that has failed later is repeated with the same token.
            return (caller.principal() == Principal::Peer)
                .then_some(())
                .ok_or_else(invalid);
        }
        let view = self.registry.view();
        let policy = request.policy.filter(|it| it.pool == view.pool);
        if policy.is_none() && (view.peers.len() > 1 || !view.volumes.is_empty()) {
            return Err(Refusal::new(
                "it is either already part of another cluster or having volumes configured",
            ));
        }
        self.with_keys(move |keys| {
            // This member's data directory is from before the pool was secured.
            if policy.is_some() && keys.policy().is_none() {
                keys.replace(policy)?;
            }
            keys.dir().remove_token().map(|()| keys.set_introducer(key))
        })
        .await
    }
}

#[tonic::async_trait]
impl Service for SecurityService {
    async fn secure(&self, request: Request<SecureRequest>) -> RpcResult<Done> {
        done(self.secure_pool(request.into_inner()).await)
    }

    async fn get_settings(&self, _: Request<Empty>) -> RpcResult<Security> {
        Ok(Response::new(
            self.registry.view().security.clone().unwrap_or_default(),
        ))
    }

    async fn rotate_authority(&self, _: Request<Empty>) -> RpcResult<Done> {
        done(self.rotate().await)
    }

    async fn add_client(&self, request: Request<AddClientRequest>) -> RpcResult<Done> {
        done(self.add(request.into_inner()).await)
    }

    async fn set_rights(&self, request: Request<SetRights>) -> RpcResult<Done> {
        done(self.change(What::SetRights(request.into_inner())).await)
    }

    async fn remove_client(&self, request: Request<ClientName>) -> RpcResult<Done> {
        let name = request.into_inner().name;
        done(self.change(What::RetireClient(name)).await)
    }

    async fn issue_token(&self, request: Request<IssueTokenRequest>) -> RpcResult<Done> {
        done(self.issue_enrollment_token(request.into_inner()).await)
    }

    async fn revoke_token(&self, request: Request<ClientName>) -> RpcResult<Done> {
        done(
            self.change(What::RevokeToken(request.into_inner().name))
                .await,
        )
    }

    async fn get_authority(&self, _: Request<Empty>) -> RpcResult<Authority> {
        let policy = self.registry.authenticator().policy();
        let current = security_of(&policy).and_then(|it| it.authorities.last().cloned());
        current
            .map(Response::new)
            .ok_or_else(|| Status::failed_precondition(NOT_SECURED))
    }

    async fn redeem_token(&self, request: Request<RedeemTokenRequest>) -> RpcResult<Done> {
        let key = request
            .extensions()
            .get::<Arc<Registration>>()
            .and_then(|it| it.transport.key());
        let key = key.ok_or_else(|| Status::permission_denied("this call needs TLS"))?;
        done(self.enroll_client(key, request.into_inner()).await)
    }

    async fn new_web_token(&self, _: Request<Empty>) -> RpcResult<Done> {
        let secret = Secret::generate().map_err(|it| Status::internal(it.to_string()))?;
        done(
            self.change(What::WebToken(secret.digest().to_string()))
                .await
                .map(|_| secret.to_string()),
        )
    }

    async fn get_authority_key(&self, _: Request<Empty>) -> RpcResult<AuthorityKey> {
        let key = self.registry.authenticator().authority_key();
        Ok(Response::new(AuthorityKey {
            pem: key.map(|it| it.to_pem()).unwrap_or_default(),
        }))
    }

    async fn put_authority_key(&self, request: Request<AuthorityKey>) -> RpcResult<Done> {
        let stored =
            self.with_keys(move |it| it.dir().add_authority_key(&request.get_ref().pem.parse()?));
        done(stored.await.map(|()| String::new()))
    }

    async fn report(&self, _: Request<Empty>) -> RpcResult<SecurityReport> {
        self.local_report()
            .await
            .map(Response::new)
            .map_err(|it| Status::internal(it.0))
    }

    async fn get_policy(&self, _: Request<Empty>) -> RpcResult<Policy> {
        let policy = self.registry.authenticator().policy();
        Ok(Response::new(
            policy.as_deref().cloned().unwrap_or_default(),
        ))
    }

    async fn introduce(&self, request: Request<Introduction>) -> RpcResult<Done> {
        let caller = request.extensions().get::<Arc<Registration>>().cloned();
        let caller = caller.ok_or_else(|| Status::permission_denied("this call needs TLS"))?;
        self.redeem(&caller, request.into_inner())
            .await
            .map_err(|it| Status::permission_denied(it.0))?;
        Ok(Response::new(Done::default()))
    }

    async fn enroll(&self, request: Request<Empty>) -> RpcResult<Enrollment> {
        match (
            request.extensions().get(),
            security_of(&self.registry.authenticator().policy()),
        ) {
            (Some(Principal::Client(client)), Some(security)) => Ok(Response::new(Enrollment {
                authorities: security.authorities.clone(),
                voucher: client.voucher.clone(),
            })),
            _ => Err(Status::permission_denied(UNKNOWN_KEY)),
        }
    }
}

/// Returns the status page's text for the security change `what`. `after` holds the settings after
/// the change. Returns `None` for an enrollment that added no client.
fn describe(what: &What, after: Option<&Security>) -> Option<String> {
    Some(match what {
        What::Begin(_) => "pool secure: TLS is optional".to_owned(),
        What::Require(_) => "pool secure: TLS is required".to_owned(),
        What::Rotate(_) => "pool rotate-ca".to_owned(),
        What::WebToken(_) => "pool web-token".to_owned(),
        What::AddClient(it) => format!(
            "client add {}",
            it.client.as_ref().map_or("", |it| &it.name)
        ),
        What::SetRights(it) => format!("client set {}", it.name),
        What::RemoveClient(name) | What::RetireClient(name) => format!("client remove {name}"),
        What::Revoke(_) => "repeat missed revocations".to_owned(),
        What::IssueToken(_) => "client token create".to_owned(),
        What::RevokeToken(name) => format!("client token revoke {name}"),
        What::Enroll(it) => format!("enroll {}", after?.clients.get(&it.key)?.name),
    })
}

fn done(outcome: Result<String, Refusal>) -> RpcResult<Done> {
    Ok(Response::new(Done {
        failed: outcome.is_err(),
        message: outcome.unwrap_or_else(|it| it.0),
    }))
}
