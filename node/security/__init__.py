"""Decides which nodes may take part in the mesh, under which identity, and which clients may use the API.

    keys            the node's own key, its boot counter, and the cluster key
    rotations       the successors of single-use tokens
    keyring         the current cluster key and its rotation
    data_keys       the keys that encrypt the data directory
    roster          public keys, addresses and revocations of all members
    shared_records  small records that every member holds
    join_tokens     join tokens as text, and the records that members keep of one-time tokens
    access_tokens   the same for the tokens of API clients
    secret_catalog  the newest version of each secret and connection, and which nodes may store it
    revisions       one change of the mesh's settings
    setting_history  all revisions as shared records, and how concurrent ones merge

Theory of operation. The *node key* is a CURVE pair, made once and kept in the data directory. The node id is its
hash. The *cluster key* is 32 random bytes that every member holds. The key pair of the join sockets is derived from
it, and a newcomer proves that it holds it. It can be replaced while nodes run; the mesh id stays. The *roster*
lists the public keys of the members. It only grows. Each entry counts the *verdicts* on its node: an odd number
means revoked. Each one-time join token has a *record*: the hash of its secret, its expiry, and the nodes
that used it. Members keep all of this equal (`node.mesh.membership.roster_sync`), and access tokens too.

Members are trusted. A malicious member can do whatever a member may until it is revoked. This includes revoking
others, because no operator signs a verdict. It cannot speak as another node, because CURVE names the sender. It
cannot readmit itself, because an entry that a node sends about itself carries no verdict.

A revocation holds on every node that knows of it. A node that was away learns of it at its first contact with a
member. The cluster key never travels without the revocation list.

May import: gossip.identity, gossip.member, node.base, state.storage, msgspec, zmq.
"""
