"""Rents machines at Amazon EC2.  Read `machines.py` first.

machines.py        the `Machines`: offers, rents, lists and destroys instances
catalog.py         the types, images and subnets that fit a shape, and what they cost
regions.py         the country of each region
launch.py          the request for one instance, with its user data
security_group.py  the security group, the only resource that stays in the account
keys.py            the login key, and the host keys
diagnosis.py       the checks of `doctor`
api.py             the calls to AWS, and what their errors mean
"""
