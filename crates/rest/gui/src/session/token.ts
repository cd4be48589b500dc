// A token as people paste it.

/** Removes the quotes of JSON or of a shell, and the scheme of an Authorization header. */
export const bareToken = (text: string) => text.replace(/^[\s"'`]*(bearer\s+)?|[\s"'`]*$/gi, "");

/**
 * When a JWT says that it expires. This only explains a refusal, so the signature is not checked.
 */
export function expiryOf(token: string): Date | undefined {
  try {
    const { exp } = JSON.parse(
      atob((token.split(".")[1] ?? "").replaceAll("-", "+").replaceAll("_", "/")),
    );
    return typeof exp === "number" ? new Date(exp * 1000) : undefined;
  } catch {
    return undefined;
  }
}
