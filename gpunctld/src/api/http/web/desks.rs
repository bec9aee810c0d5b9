//! The dashboard's page on which a person confirms and ends her sign-ins at desks.

use gpun_core::authz::Call;
use gpun_proto::pb;
use serde::{Deserialize, Serialize};

use super::{Json, JsonBody, JsonResult, LoggedIn};

/// One element of each answer of this page.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct SignedIn {
    pub machine: String,
    pub account: String,
    pub expires: Option<u64>,
}

#[derive(Deserialize)]
pub(super) struct Confirmation {
    code: String,
}

#[derive(Deserialize)]
pub(super) struct Removal {
    machine: String,
}

fn answer(sign_ins: Vec<pb::SignedIn>) -> JsonResult {
    let listed = |pb::SignedIn { machine, account, expires_ms, .. }| SignedIn {
        machine,
        account,
        expires: expires_ms.map(|ms| ms / 1000),
    };
    Ok(Json::of(&sign_ins.into_iter().map(listed).collect::<Vec<_>>()))
}

pub(super) async fn list(request: LoggedIn) -> JsonResult {
    let browser = request.permit(Call::ManageSignIns)?;
    let mut sign_ins = browser.service.sign_ins(&browser.caller).await?.sign_ins;
    sign_ins.retain(|one| one.uid == browser.caller.uid());
    answer(sign_ins)
}

pub(super) async fn confirm(request: LoggedIn, JsonBody(body): JsonBody<Confirmation>) -> JsonResult {
    let browser = request.permit(Call::ManageSignIns)?;
    answer(browser.service.confirm_sign_in(&browser.caller, &body.code, String::new()).await?.sign_ins)
}

pub(super) async fn remove(request: LoggedIn, JsonBody(body): JsonBody<Removal>) -> JsonResult {
    let browser = request.permit(Call::ManageSignIns)?;
    answer(browser.service.end_sign_ins(&browser.caller, &body.machine).await?.sign_ins)
}
