// Events between the page's modules, so that no two modules import each other.
//
//   key-rejected       The API did not accept the key that the user entered.
//   sign-on-checked    A response has shown whether a proxy's sign-on is still valid: {isExpired}.
//   signed-out         Every module must forget the tenant's data.
//   models-changed     The models, or their people's names or faces, have changed.
//   verdict-loaded     A person's verdict has arrived.
//   request-changed    The video form now describes another request.
//   videos-loaded      A poll has returned this list of videos.
//   videos-deleted     The user has deleted the videos with these ids.
//   use-again          The user wants the settings of this video in the form.
//   continue           The user wants to continue this video.
//   animate            The user wants a video that starts from a photo: {model: its id, name: the photo's name}.
//   generate-with      The user wants a video of the model with this name.
//   identity-changed   A request has changed an identity: {id: its run-wide id, identity: its new state, isDeleted}.
//   evidence-changed   On the review page, a photo or a clip has appeared or failed.

const target = new EventTarget();

export const on = (name, listener) => target.addEventListener(name, (event) => listener(event.detail));

export const emit = (name, detail) => target.dispatchEvent(new CustomEvent(name, { detail }));
