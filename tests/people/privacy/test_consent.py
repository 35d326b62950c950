"""Tests for the texts that the manifest column `consent` accepts, with and without `require_consent`."""

from __future__ import annotations

import datetime
import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from magicid import recipe as recipes
from magicid.errors import IdentityError
from magicid.people.identities import check_consent
from magicid.people.lists.consent import is_agreement
from magicid.people.manifests import ManifestRow, read_manifest

CONSENT_REQUIRED, CONSENT_OPTIONAL = (recipes.load(name).identities for name in ("hunyuan-480p", "face-world"))

# Texts from forms, spreadsheets, databases, surveys and e-signature services, separated by "§".
REFERENCES = r"""form-0§form-17§Form 3§form_17§FORM-0017/2026§form 17a§#17§17§0017§№ 17§No. 17§no 2026-17§NO-17
    NE-2026-17§c17§CONS-0012§Ref: ABC123456§form-12; form-13§2026-01-03§2026-01-03 10:12:01§2026-01-03T10:12:01Z
    12-Mar-2026§3/1/2026 10:12:01 AM§2026年3月12日§signed 12 March 2026§Signed: 12/03/2026§Signed 3rd of May 2026
    2026-01-03 00:00:00+00§form no. 17, signed 12 March 2026§Release No. 17 dated 2026-01-03
    model release, signed 2026-01-03§DocuSign envelope 4f2a...
    DocuSign envelope 4f2a9c1e-77b1-4d0e-9a3b-0c1d2e3f4a5b§Adobe Sign CBJCHBCAABAAX1b2c3§https://forms.example/c/17
    https://forms.example/withdrawn/17§docs.example.com/forms/d/17§s3://bucket/ada.pdf§synthetic:face-world/3
    release_ada.pdf§forms/ada/release.pdf§C:\forms\ada.pdf§Release Ada Miller.pdf
    Release Ada.pdf (https://files.example/a), Ada 2.pdf (https://files.example/b)§Vertrag Nr. 17 vom 3.1.2026
    Einwilligung vom 12. März 2026§Formulaire n° 17§contrato nº 17§firmado 3 de enero de 2026§同意書17
    合同编号 2026-17"""
AGREEMENTS = """yes§Yes.§YES!§(yes)§"yes"§true§True§TRUE§1§1.0§Y§on§OK§Checked§agreed§Accepted§signed§☑§✓§✅§👍🏽
    [x]§[X] I agree§Yes, I agree§I agree§I consent, begin the study§I agree to participate in this study
    Consent: yes§consent=true§Signed: Yes§1 - Yes§yes, form 17§yes (signed 3 May 2026)§ja§Ja, Formular 17
    Ich stimme zu§WAHR§OUI§accepté§d’accord§VRAI§sí§acepto§Sì§accetto§sim§concordo§akkoord§Jag samtycker§Hyväksyn
    igen§tak§Wyrażam zgodę§souhlasím§Да§согласна§evet§ναι§כן§نعم§हाँ§có§ya§ใช่§是§同意§はい§同意します§예§동의합니다"""
REFUSALS = """A2§AO02§A1§99§[2]§['A2']§[99]§"2"§2.§(no 3)
    No - 2§No-2§No 2§No - 17§consent=2§signed 1 of 2§no§NO§No.§'no'§No, thanks
    no, 3 May 2026§No 3 May 2026§No. 3 May 2026§no 2026-01-03§no 3.1.2026§Nein 3.1.2026
    I do not consent, I do not wish to participate§I do not agree§I don't agree§I don’t agree§I disagree§Disagree
    Decline§Unchecked§consent=false§Consent: no§Signed: No§false§FALSE§f§n§0§0.0§2§2.0§-1§☐§☐ I agree
    &#9744; I agree§[ ] yes§☑ yes ☐ no§☒§x§❌§form-17 ✗§y̶e̶s̶§Voided§refused§Revoked§declined-2026-01
    withdrawn-2026-03-01§opt-out-2026§consent_withdrawn§form-12, withdrawn§form-17 (withdrawn 2026-02-01)
    https://forms.example/17 (expired)§https://forms.example/17;withdrawn§consent_withdrawn.pdf§NoConsent.pdf
    s3://b/consents/ada_withdrawn.pdf§https://x.org/consent_revoked_ada.pdf?v=2§s3://b/ada_no_consent.pdf
    Not Signed.pdf§Widerruf_Ada.pdf§Yes, but not for AI training§yes for photos, no for video§yes, only blurred
    yes, until 2026-12-31§yes, later no§photos only§yes*§yes/no§Y/N§2 - No§2-No§0 - No§Neutral§yes?§form-17?§yes...
    ask her§ask her for release.pdf§see notes§maybe§verbal§pending§pending, form sent§TBD§not yet§noch nicht§?
    unsigned§Parental consent missing§Out for signature§to be signed 12 March 2026§form sent 2026-01-03§Signed:
    Signed: ____ Date: ____§form§consent§DocuSign§Nora's form§0000-00-00§1900-01-01§1970-01-01 00:00:00
    Ich stimme nicht zu§Je n'accepte pas§Je ne suis pas d'accord§refusé§no acepto§non accetto§não concordo
    ik ga niet akkoord§jag samtycker inte§en hyväksy§nie zgadzam się§nesouhlasím§не согласна§kabul etmiyorum§לא§لا
    不同意§未同意§同意しない§いいえ§동의 안함§không đồng ý§ไม่ยินยอม"""
EMPTY = "§-§—§...§n/a§N/A§n.a.§#N/A§none§None§<none>§null§nan"


def cells(text: str) -> list[str]:
    return [cell.strip() for line in text.splitlines() for cell in line.split("§")]


@pytest.mark.parametrize("cell", cells(REFERENCES) + cells(AGREEMENTS))
def test_a_reference_or_a_plain_yes_is_consent(cell: str) -> None:
    for limits in (CONSENT_REQUIRED, CONSENT_OPTIONAL):
        check_consent(ManifestRow("ada", [], consent=cell), limits)


@pytest.mark.parametrize("cell", cells(REFUSALS))
def test_nothing_else_is_consent_in_any_recipe(cell: str) -> None:
    for limits in (CONSENT_REQUIRED, CONSENT_OPTIONAL):
        with pytest.raises(IdentityError, match=r"^ada has not consented: ") as caught:
            check_consent(ManifestRow("ada", [], consent=cell), limits)
        assert repr(cell) in caught.value.problem
        assert "write granted or withdrawn into the column consent_status" in caught.value.action


@pytest.mark.parametrize("cell", cells(EMPTY))
def test_an_empty_cell_is_no_reference(cell: str) -> None:
    row = ManifestRow("ada", [], consent=cell)
    with pytest.raises(IdentityError, match=r"^ada has no consent reference") as caught:
        check_consent(row, CONSENT_REQUIRED)
    assert repr(cell) in caught.value.problem or not cell
    check_consent(row, CONSENT_OPTIONAL)  # This recipe requires no reference.


def test_a_long_cell_is_truncated_in_the_error_and_parsed_without_backtracking() -> None:
    with pytest.raises(IdentityError) as caught:
        check_consent(ManifestRow("ada", [], consent="no, " + "x" * 1000), CONSENT_REQUIRED)
    assert len(str(caught.value)) < 300
    assert not any(map(is_agreement, ("on file " * 125 + "x", "1-" * 500 + "é", "a." * 500)))


@pytest.mark.parametrize(
    ("value", "agreed"),
    [
        (False, False),
        (0, False),
        (0.0, False),
        (float("nan"), False),
        (None, False),
        (True, True),
        (17, True),
        ("\0", False),
        ("\1", True),
    ],
)
@pytest.mark.parametrize("form", ["jsonl", "parquet"])
def test_booleans_and_numbers_from_databases_are_interpreted(
    tmp_path: Path, form: str, value: Any, agreed: bool
) -> None:
    table = pa.Table.from_pylist([{"id": "ada", "photos": ["1.png"], "consent": value}])
    location = tmp_path / f"manifest.{form}"
    if form == "parquet":
        pq.write_table(table, location)
    else:
        table.to_pandas().to_json(location, orient="records", lines=True)
    (row,), rejected = read_manifest(str(location))
    assert rejected == []
    if agreed:
        check_consent(row, CONSENT_REQUIRED)
        return
    is_empty = value is None or value != value  # nan
    # 0 denies consent even when consent is optional.
    for limits in (CONSENT_REQUIRED,) if is_empty else (CONSENT_REQUIRED, CONSENT_OPTIONAL):
        with pytest.raises(IdentityError):
            check_consent(row, limits)


def test_a_date_is_a_reference(tmp_path: Path) -> None:
    table = pa.Table.from_pylist([{"id": "ada", "photos": ["1"], "consent": datetime.date(2026, 1, 3)}])
    pq.write_table(table, tmp_path / "manifest.parquet")
    (row,), _ = read_manifest(str(tmp_path))
    assert row.consent == "2026-01-03"


@pytest.mark.parametrize(
    "refusing",
    [
        {"photos": ["1.png", "2.png"], "consent": "No"},  # answered twice
        {"photos": ["3.png"], "consent": "no"},  # a photo for each row
        {"photos": ["1.png"], "consent": "form-1, withdrawn"},
        {"photos": [], "consent": "ask her"},  # the rest of the row is invalid
        {"photos": ["1.png"], "consent": False, "deadline": "soon"},
        {"id": "ADA", "photos": ["1.png"], "consent": "no"},
    ],
)
def test_one_denying_row_denies_consent_for_a_person_with_several_rows(
    tmp_path: Path, refusing: dict[str, Any]
) -> None:
    agreeing = [{"id": "ada", "photos": [f"{n}.png"], "consent": "yes"} for n in (1, 2)]
    for rows in ([*agreeing, refusing], [refusing, *agreeing]):
        (tmp_path / "people.jsonl").write_text("".join(json.dumps({"id": "ada", **row}) + "\n" for row in rows))
        (ada,), rejected = read_manifest(str(tmp_path / "people.jsonl"))
        assert rejected == []
        with pytest.raises(IdentityError, match="has not consented"):
            check_consent(ada, CONSENT_OPTIONAL)
