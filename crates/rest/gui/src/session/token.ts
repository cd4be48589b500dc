// A token as people paste it.

/** Removes the quotes of JSON or of a shell, and the scheme of an Authorization header. */
export const bareToken = (text: string) => text.replace(/^[\s"'`]*(bearer\s+)?|[\s"'`]*$/gi, "");
