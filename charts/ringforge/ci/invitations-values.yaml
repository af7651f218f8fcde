# The certificate, tokens and roles of `ringforge init`; see docs/kubernetes.md.
tlsSecret: ringforge-tls
authSecret: ringforge-auth
config:
  server: {pages: true}
  tls: {certificate: /etc/ringforge-tls/tls.crt, key: /etc/ringforge-tls/tls.key}
  auth:
    tokens: /etc/ringforge-auth/tokens
    grants:
      - "role:admin * all"
      - "role:ci * read+write+execute"
      - "role:developer * read+write_cas+execute"
      - "role:reader * read"
