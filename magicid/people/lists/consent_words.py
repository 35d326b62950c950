"""The vocabulary that a manifest's `consent` column may use, as comma-separated lists.

`AGREEMENTS` are plain ways to say yes, and `NAMING` are words that describe a reference. Any other word denies consent.
When you edit these lists, make sure that no combination of their words can mean "no", "not yet" or "not for this
purpose". For example, "given" is not listed on its own, because a form that was given to a person has not necessarily
been signed.
"""

from __future__ import annotations

AGREEMENTS = """
    yes, y, true, t, ok, okay, on, checked, ticked, agree, agrees, agreed, accept, accepts, accepted, consents,
    consented, signed, granted, consent given, opt in, opted in, on file, i agree, i do agree, i hereby agree,
    i accept, i consent, i do consent, i hereby consent, i give consent, i give my consent, i give permission,
    i give my permission, has agreed, has consented, has signed,

    ja, j, wahr, zugestimmt, stimme zu, stimmt zu, ich stimme zu, einverstanden, ich bin einverstanden,
    eingewilligt, ich willige ein, akzeptiert, ich akzeptiere, erteilt, liegt vor, unterschrieben, unterzeichnet,
    oui, vrai, accepté, acceptée, j'accepte, d'accord, je suis d'accord, je consens, je donne mon accord,
    je donne mon consentement, signé, signée, coché, sí, s, verdadero, acepto, aceptado, aceptada, de acuerdo,
    estoy de acuerdo, consiento, doy mi consentimiento, autorizo, firmado, firmada, vero, accetto, accettato,
    acconsento, sono d'accordo, do il mio consenso, firmato, firmata, sim, verdadeiro, aceito, aceite, concordo,
    consinto, assinado, assinada, waar, akkoord, ik ga akkoord, ik stem toe, ik stem in, ik geef toestemming,
    getekend, ondertekend, sandt, sann, sant, jeg accepterer, jeg samtykker, samtykker, jeg giver samtykke,
    jeg godtar, underskrevet, signert, jag accepterar, jag samtycker, samtycker, jag godkänner, undertecknad,
    signerad, kyllä, tosi, hyväksyn, suostun, allekirjoitettu, igen, igaz, elfogadom, beleegyezem, hozzájárulok,
    egyetértek, aláírva, da, adevărat, sunt de acord, semnat, tak, prawda, zgoda, zgadzam się, wyrażam zgodę,
    akceptuję, podpisano, podpisana, ano, áno, pravda, souhlasím, súhlasím, podepsáno, slažem se, pristajem, да,
    истина, согласен, согласна, я согласен, я согласна, даю согласие, подписано, так, згоден, згодна, погоджуюсь,
    evet, doğru, kabul ediyorum, onaylıyorum, imzalandı, ναι, συμφωνώ, αποδέχομαι, כן, מסכים, מסכימה, אני מסכים,
    אני מסכימה, نعم, موافق, موافقة, أوافق, हाँ, हां, सहमत, मैं सहमत हूँ, có, đồng ý, tôi đồng ý, ya, setuju,
    saya setuju, ใช่, ยินยอม, ตกลง, 是, 是的, 同意, 我同意, 已同意, 已签, 已签署, 已签字, 已簽署, はい, 同意する,
    同意します, 同意しました, 同意済み, 署名済み, 예, 네, 동의, 동의함, 동의합니다
"""

NAMING = """
    form, file, scan, copy, document, doc, record, entry, case, folder, page, id, ref, reference, number, nr,
    num, of, release, model release, photo release, image release, media release, video release, talent release,
    contract, agreement, consent, consent form, parental consent, licence, license, permission, gdpr, dsgvo,
    cons, signature, date, dated, signed on, docusign, adobe sign, acrobat sign, dropbox sign, hellosign,
    pandadoc, signnow, yousign, skribble, envelope, begin the study, to participate, to take part, in the study,
    in this study, to the terms, to the terms and conditions,

    formular, einwilligung, einwilligungserklärung, zustimmung, erklärung, vertrag, freigabe, akte, nummer,
    datum, vom, am, formulaire, contrat, autorisation, consentement, accord, numéro, le, du, formulario,
    contrato, autorización, consentimiento, número, fecha, el, de, del, modulo, contratto, liberatoria, consenso,
    data, formulário, autorização, consentimento, em, formulier, toestemming, overeenkomst, van, skema, samtykke,
    samtycke, aftale, avtal, avtale, kontrakt, blankett, dato, suostumus, hozzájárulás, formularz, umowa, z dnia,
    formulář, smlouva, souhlas, форма, договор, согласие, номер, от, дата, sözleşme, onay, tarih, 同意書, 同意书,
    契約書, 合同, 合同编号, 编号, 番号, 동의서, 계약서, 번호
"""
