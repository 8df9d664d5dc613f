"""The options of any plugin, and the secrets in them.

    decoding          decodes a plugin's options, reports all errors at once, and resolves secrets
    kinds             the options whose change never makes a task start over
    proxy             the option `proxy` of the sources that read from a web server
    reference         describes options for `collect plugins show` and for the documentation
    credential_names  decides which names of options, headers and settings hold a credential
    texts             finds the strings in nested options
    masking           hides the values of secrets in text
    url_masks         hides the credentials in URLs, and the paths of webhooks

May import only `collect_node`.
"""
